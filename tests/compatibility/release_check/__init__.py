"""`make test-releases`: runs the public-API tests and the examples of each earlier release against the current code.

`suites` selects the tests and lists those that are expected to fail, `rewriting` and `replacements` free them from
internal names and message texts, and `plugin` applies the list inside each release's pytest run.
`programs` has the programs whose results test_programs.py compares with those of the last release.
"""
