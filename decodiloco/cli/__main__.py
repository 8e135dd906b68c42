"""`python -m decodiloco.cli`, as a local cluster starts its processes."""

from decodiloco.cli import main

if __name__ == "__main__":
    main()
