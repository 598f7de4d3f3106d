"""An outage pauses the programs on a mount, and never ends them."""
