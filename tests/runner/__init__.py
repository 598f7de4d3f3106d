"""`./dev test` and `./dev check`: choose tests, build what they need, run them, and report.

Not here: installing tools and calling cargo (`dev`), and the libraries of the Python suites
(`harness/suites.py`). See docs/internals/testing.md.
"""
