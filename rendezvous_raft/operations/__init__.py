"""What operators run: the command line in `cli`, and what its commands do in `admin`."""
