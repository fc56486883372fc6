"""The house rules as functions over the tree; `test_tidy.py` runs and tests them."""
