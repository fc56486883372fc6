"""Defines the fields of the tables in a rules file, where they differ from those of `Rule`.

`rendezvous run` checks the file before each start of an application. So these modules import no
library, no instrumentor, and neither the client nor the context.
"""
