"""Checks the manual against the program and the repository. See docs/internals/manual.md."""
