"""`pando dashboard` in Chromium."""
