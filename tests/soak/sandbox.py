"""The former names of `harness.sandbox`."""

from harness.sandbox import check_requirements, cpu_seconds, prepare, run, tool

__all__ = ["check_requirements", "cpu_seconds", "prepare", "run", "tool"]
