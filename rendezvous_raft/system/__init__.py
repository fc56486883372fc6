"""Small services of the operating system and of the Python installation."""
