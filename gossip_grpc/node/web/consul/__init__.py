"""A subset of Consul's HTTP API, translated into calls of the client API. It keeps nothing beyond the open requests.

Whatever cannot be honoured is rejected, because a client would take a wrong or an empty result for the truth.
"""
