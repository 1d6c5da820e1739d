"""The test modules of each release that use its public API, and those of their tests that fail by design.

CHANGELOG.md explains each corrected result to users, and docs/upgrades.md each changed behaviour.
"""

from typing import NamedTuple

_SINCE_0_2 = """
    cli/test_bulk cli/test_cli cli/test_disk cli/test_health cli/test_service cli/test_template client/test_client
    client/test_several_addresses client/test_verbs config/test_config discovery/test_discovery
    examples/test_embedding examples/test_use_cases server/test_bulk server/test_events server/test_requests
    server/test_sessions test_node test_ring watch/test_keys web/test_calls web/test_http
"""

_SINCE_0_4 = """
    cli/test_bulk cli/test_cli cli/test_disk cli/test_health cli/test_input cli/test_service cli/test_short_lived
    cli/test_template client/test_arguments client/test_background_stream client/test_callers client/test_client
    client/test_durations client/test_limiter client/test_mirror_callbacks client/test_operations
    client/test_options client/test_outages client/test_several_addresses client/test_short_lived
    client/test_staleness config/test_config discovery/test_discovery discovery/test_dns
    embedding/test_direct_calls embedding/test_node embedding/test_worker_slots examples/test_embedding
    examples/test_recipes examples/test_use_cases integrations/test_limits_storages integrations/test_socketio
    integrations/test_web_django integrations/test_web_limits integrations/test_xds_server server/test_bulk
    server/test_events server/test_requests server/test_sessions test_ring test_srv_names watch/test_keys
    web/test_calls web/test_http web/test_json_errors
"""

_SINCE_0_5 = f"{_SINCE_0_4} embedding/test_endings integrations/test_client_addresses queries/test_queries"

_SINCE_0_6 = f"{_SINCE_0_5} client/test_member_transitions client/test_subclasses limiter/test_contract"

_MOVED_IN_0_7 = _SINCE_0_6.replace("client/test_limiter", "limiter/test_limiter").replace(
    " test_srv", " runtime/test_srv"
)

_SINCE_0_7 = f"{_MOVED_IN_0_7} cli/test_kv_recovery client/test_offline_restart discovery/test_zones"

_SINCE_0_8 = f"""{_SINCE_0_7}
    cli/test_conditional cli/test_history cli/test_long_lines cli/test_restore client/test_channel_calls
    client/test_whole_batches examples/test_records server/history/test_history server/test_conditional_writes
    server/test_copies
"""

_SINCE_0_10 = f"""{_SINCE_0_8}
    cli/test_token_files cli/test_typed_tables cli/test_undo client/test_stream_liveness client/test_update_queues
"""

PUBLIC_TESTS = {
    "0.1.0": """
        test_bulk test_cli test_cli_bulk test_cli_disk test_cli_health test_cli_service test_client test_config
        test_discovery test_embedding test_event_service test_http test_http_calls test_node
        test_requests_node test_ring test_sessions test_template test_use_cases test_watch_keys
    """,
    "0.2.0": f"{_SINCE_0_2} client/test_lasting",
    "0.3.0": f"""{_SINCE_0_2}
        cli/test_input cli/test_short_lived client/test_arguments client/test_background_stream client/test_callers
        client/test_mirror_callbacks client/test_options client/test_short_lived client/test_staleness
        discovery/test_dns examples/test_recipes integrations/test_limits_storages integrations/test_socketio
        integrations/test_xds_server test_direct_calls web/test_json_errors
    """,
    "0.4.0": _SINCE_0_4,
    "0.5.0": _SINCE_0_5,
    "0.6.0": _SINCE_0_6,
    "0.7.0": _SINCE_0_7,
    "0.8.0": _SINCE_0_8,
    "0.9.0": _SINCE_0_8,
    "0.10.0": _SINCE_0_10,
}

REWORDED_RELEASES = ("0.1.0", "0.2.0")
"""0.3.0 reworded nearly every message, which the policy allows."""


class Difference(NamedTuple):
    """Why some tests of all releases up to one no longer pass. Each is named by a pattern that follows `test_`."""

    last_release: str
    reason: str
    tests: str


CORRECTED_RESULTS = (
    Difference(
        "0.10.0",
        "One full disk stopped all conditional writes. Its member now hands its unsaved writes to a successor",
        "a_full_disk_loses_no_write_that_was_acknowledged_from_memory",
    ),
    Difference(
        "0.8.0",
        "The conversion that `kv load` printed for a JSON map rounded numbers. It now reads maps and CSV itself",
        """a_foreign_format_is_named_with_a_converter_that_works?JSON?map
        a_foreign_format_is_named_with_a_converter_that_works*CSV a_suggested_command_keeps_the_prefix*JSON?map""",
    ),
    Difference(
        "0.7.0",
        "`kv load` wrote an expired entry over a key that had been renewed since",
        "an_expired_entry_is_still_expired_after_it_is_loaded load_warns_once_about_expiry_times_in_the_past",
    ),
    Difference(
        "0.7.0",
        "The conversion that `kv load` printed for KEY=VALUE lines garbled values",
        "a_foreign_format_is_named_with_a_converter_that_works?KEY=VALUE",
    ),
    Difference(
        "0.6.0",
        "A mirror's callback missed the new writes of a node that had restarted without its cluster",
        "a_mirror_keeps_its_contents_until_its_restarted_node",
    ),
    Difference(
        "0.6.0",
        "A deregistered instance stayed in lookups if another node had an earlier renewal",
        "of_two_nodes_that_know_an_instance the_newest_registration_wins_if_two_nodes",
    ),
    Difference(
        "0.6.0",
        "DNS denied a service right after the node's first sync, while its instances could still be registering again",
        "dns_and_prometheus_discovery_report_no_absence",
    ),
    Difference(
        "0.5.0",
        "The first call of a new host ignored the hits of other hosts, instead of waiting for them",
        "no_request_waits_for_an_embedded_node",
    ),
    Difference(
        "0.4.0",
        "An embedded hit waited for its node, failed without one, and was lost with the node's database",
        """only_one_request_waits_for_an_embedded the_cluster_key_comes_from_the_uri the_embedded_storage_names_the_fix
        a_damaged_slot_is_replaced""",
    ),
    Difference(
        "0.3.0",
        "An earlier concurrent write could win, so clocks now follow wall time",
        "*after_the_clock_of_a_session_without sessions_cannot_raise_a_clock a_write_passes_the_clock_of_a_session",
    ),
    Difference("0.3.0", "Reads on a stopped Node raised", "a_caller_that_was_closed_or_stopped_rejects_calls?Node"),
    Difference("0.3.0", "Probes of the limits storage stalled requests", "calls_fail_without_waiting_during_an_outage"),
    Difference("0.3.0", "A Socket.IO emit blocked until it had failed", "servers_work_alone_until_their_node_starts"),
    Difference("0.3.0", "An AsyncClient failed in a second event loop", "an_asyncio_client_*_event_loop"),
    Difference("0.2.0", "A watch showed an empty snapshot before the first sync", "a_node_that_knows_nothing_yet"),
    Difference(
        "0.2.0",
        "Input that 0.1.0 accepted was rejected",
        """a_prefix_with_a_star_is_refused a_token_for_a_pattern_is_refused each_command_notices_a_data_directory
        a_line_that_is_wrong_is_named*expires_at a_bad_value_is_refused*tags-k=v;l=w""",
    ),
    Difference(
        "0.1.0",
        "Stored names above a limit could not be read or deleted",
        "an_interrupted_deletion errors_reach_watchers topics_that_are_none_are_refused?topics3",
    ),
)

CHANGED_BEHAVIOUR = (
    Difference(
        "0.2.0",
        "The column ENDS of `kv list` is EXPIRES",
        "a_list_into_a_pipe_is_whole an_empty_list_*only_its_header a_reader_that_goes_away_ends_a_list",
    ),
    Difference(
        "0.1.0",
        "A watch command waits for its node to restart",
        """a_watch_of_entries_shows a_watch_of_entries_in_json a_watch_of_counters_shows a_watch_of_sets_shows
        a_watch_that_fails_at_once a_long_value_in_a_watch a_subscription_shows_events_until a_watch_is_a_line
        a_watch_in_json_is_an_object with_several_addresses_a_watch_outlives""",
    ),
    Difference("0.1.0", "`members` sorts by status", "tags_that_do_not_fit_beside"),
    Difference("0.1.0", "Startup errors have the log format", "a_wrong_configuration_is_a_line_*command0"),
    Difference("0.1.0", "The default heartbeat_interval is 1 s", "what_is_given_goes_before_its_profile"),
)
"""Released changes that correct no wrong result. Undoing one would break programs of later releases. Add none."""

OUTSIDE_THE_POLICY = (
    Difference(
        "0.10.0",
        "The test expects no warning about a tag that is named like a setting, or about a repeated key",
        "one_flag_is_one_literal_tag?selector ordinary_values_are_not_taken_for_base64?values[01]",
    ),
    Difference(
        "0.10.0",
        "The test imitates a peer of 0.8.0, and only adjacent releases may share a cluster",
        "a_member_that_takes_the_prefix_for_a_key_is_named",
    ),
    Difference(
        "0.8.0",
        "The test depends on the channel's own retries, with their subchannels and turns. gRPC now retries",
        """a_retry_policy_keeps_the_balancing a_retry_avoids_the_failed_instance a_retry_that_is_refused_with_goaway
        a_retry_that_loses_its_connection""",
    ),
    Difference(
        "0.8.0",
        "The test expects invalid metadata to fail a waiting future later. It raises at once, as on a plain channel",
        "a_waiting_future_keeps_its_request",
    ),
    Difference(
        "0.8.0",
        "The server asks for a retry after a millisecond, with which the retries of grpcio 1.86 hang",
        "retries_end_where_those_of_grpc_do?pushback",
    ),
    Difference(
        "0.8.0",
        "The test expects that the node supports peer protocol 5, that of 0.2.0",
        "a_bad_argument_is_named_and_nothing_is_written",
    ),
    Difference(
        "0.8.0",
        "The test replaces an internal method, which has a new parameter",
        "a_failed_write_is_retried what_could_not_be_written_is_written_later",
    ),
    Difference("0.10.0", "The test compares the old chart with the new package's version", "the_chart_knows"),
    Difference(
        "0.5.0",
        "The test counts the entries of internal snapshot chunks, which small sets now share",
        "a_snapshot_chunk_is_bounded_in_entries a_piece_of_the_snapshot_is_small",
    ),
    Difference(
        "0.5.0",
        "The test patches the clock of cli/template.py, but runtime/commands.py now enforces the timeout",
        "a_hung_command_is_killed_with_its_children a_command_that_hangs_is_ended_with_all",
    ),
    Difference(
        "0.4.0",
        "The test expects an error for a rate per month or per two years, which are now valid",
        "a_bad_option_is_rejected_at_once?options4 a_window_that_is_too_long_is_rejected",
    ),
    Difference(
        "0.1.0",
        "The test reads the table of an internal click group, which now imports a command at its first use",
        "load_and_dump_are_commands_of_kv",
    ),
    Difference(
        "0.3.0",
        "The test patches the clock of one internal module",
        "the_reset_time_follows_the_clock",
    ),
    Difference(
        "0.10.0",
        "The test expects that no setting is ever added",
        "the_table_of_bad_values the_documentation_names_every_setting every_list_takes_the_documented_spellings",
    ),
    Difference(
        "0.8.0",
        "The test expects that no flag or method is ever added, nor a command with a hyphen",
        "both_clients_have_the_same only_settings_with_a_flag the_help_lists_each_command_once",
    ),
    Difference("0.7.0", "The test lists the attributes of an internal object", "a_query_leaves_nothing_behind"),
    Difference(
        "0.2.0",
        "The test expects an error for a large payload or a list of addresses, which are now valid",
        """what_is_beyond_a_limit_is_not_published?t-payload3 status_names_the_largest_payload
        a_payload_has_a_largest_size addresses_are_checked_and_each""",
    ),
    Difference(
        "0.1.0",
        "The test expects an error for a spelling of a value that is now valid",
        """wrong_options_are_wrong_usage?args0 an_address_without_host_or_port*-localhost] construction_checks_as
        values_in_a_file_must_have a_node_does_not_start_with_a_wrong_services_file*number
        a_line_that_is_wrong_is_named*written?[[]]- a_line_that_is_wrong_is_named*node_bound?must
        a_bad_value*-yes- a_bad_value*-[A-Z][A-Z][A-Z]*-one?of a_bad_value*-?x- a_bad_value*-?/data- a_bad_value*-Nodes-
        a_bad_value*node_id-name a_bad_value*listen-a:1?- a_bad_value*listen-http: a_bad_value*a.example/-
        a_bad_value*-1?hour""",
    ),
    Difference(
        "0.2.0",
        "The test uses internals in a way that the plugin cannot detect",
        """other_zones_come_in_order others_have_the_loop_between a_registration_that_no_node_answers
        every_setting_says_what_it_is the_examples_of_the_documentation_load""",
    ),
)

_RACE = "The test has a race, which the next release has removed from its copy"

CORRECTED_TESTS = (
    Difference(
        "0.9.0",
        _RACE,
        """a_wait_fails_for_a_lost_write_until_its_task of_two_nodes_that_leave_together_one_leaves
        an_instance_stays_listed_while_it_fails_over_from_a_stopping nobody_misses_an_instance_whose_node_stops""",
    ),
    Difference("0.8.0", _RACE, "a_node_whose_seeds_are_all_down_waits_and_then_starts_alone"),
    Difference(
        "0.6.0",
        _RACE,
        """departures_omit_members_that_departed_earlier a_watch_retries_for_as_long_as_reconnect_allows
        a_watch_looks_for_a_node_for_as_long_as_it_is_told_to""",
    ),
    Difference(
        "0.3.0",
        _RACE,
        """a_program_is_registered_while_it_runs_and_drained signals_are_forwarded_and_a_second_stop_signal
        a_program_gets_other_signals_and_after a_client_that_stops_reading_is_disconnected_and_resumes
        departures_include_a_member_that_the_next_node_has_already_reaped""",
    ),
)
"""A test's released copies keep a race that is removed later. List them here, because the corrected copy still runs."""

DIFFERENCES = (*CORRECTED_RESULTS, *CHANGED_BEHAVIOUR, *OUTSIDE_THE_POLICY, *CORRECTED_TESTS)
