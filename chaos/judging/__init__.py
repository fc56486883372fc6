"""Decides from the history of a run whether the product kept its promises."""
