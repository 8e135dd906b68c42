"""`python -m replay.cli`, as a local cluster starts its processes."""

from replay.cli import main

if __name__ == "__main__":
    main()
