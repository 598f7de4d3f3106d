"""End-to-end tests and the benchmark of Data Insight. `./dev insight` runs them."""
