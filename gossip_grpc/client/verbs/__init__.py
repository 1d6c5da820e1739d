"""The table of calls, one module for each service. Each verb builds its request and reads its response.

Nothing here makes a call. A verb checks the types of its arguments. It returns a `ClientCall`, a `Listing` for answers
in pages, or a `Stream`. Clients and embedded nodes execute them. The schema says which calls may be repeated.
"""
