"""The intended differences from each release. Each needs a row in the upgrade notes of CHANGELOG.md."""

ACCEPTED = {
    "8f8bbfe9": {
        r"(Reset|ResetWindow|CounterService.Delete|SetService.Remove) repeated/responses/0/session/(dots|complete)$": (
            "a repeated reset or removal has no dots, as in 0.7.0"
        ),
        r"single daemon: ClusterService.GetStatus at the end/responses/0/(problems|only_at_node)$": (
            "a job that has left gives a lone daemon no warning"
        ),
    },
}
"""For the commit of a release: a pattern for the places that differ, and the reason."""
