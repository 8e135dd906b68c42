"""`python -m decodiloco`: the command line, in the form that `torchrun -m` starts."""

from decodiloco.cli import main

if __name__ == "__main__":
    main()
