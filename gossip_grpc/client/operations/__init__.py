"""The operations behind all client methods, with one module per group of services.

An operation checks the types of its arguments, builds the request and says how to read the response. It does no IO: it
returns a `ClientCall`, a `Listing` for paginated results, or a `Stream`, which a client or an embedded node executes.
The schema says which calls may be retried.
"""
