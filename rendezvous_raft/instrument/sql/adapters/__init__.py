"""The hooks for each library. A driver's adapter puts a `Call` around each call to the server.

Each adapter has a function `hooks()`, which yields a class or module, the name of a function in it,
and the hook. A hook gets the instrumentor, the original function, and then the call's arguments. A
driver's adapter also has `link_to(connection)`, which returns a `Link` or None.

A `Call` is the block that waits before a read, and adds the marker to a write. A `Link` wraps a
connection in the interface that all drivers share. The instrumentor (`instrumentors.py`) has the
rules, and loads an adapter once the application has imported its library.
"""
