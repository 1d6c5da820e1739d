package io.gossip.client;

/**
 * The state of a check that is a heartbeat.
 *
 * @param checkId selects the check if the registration has several heartbeat checks, and names that of a machine; otherwise empty
 * @param problem why the check is critical or warns; empty if it passes
 * @param isWarning whether the instance still serves, with its warning weight
 */
public record CheckReport(String checkId, String problem, boolean isWarning) {
  /** The check passes. */
  public static CheckReport passing(String checkId) {
    return new CheckReport(checkId, "", false);
  }

  /** The check warns, so the instance serves with its warning weight. */
  public static CheckReport warning(String checkId, String problem) {
    return new CheckReport(checkId, problem, true);
  }

  /** The check fails, so the instance does not serve. The problem must not be empty. */
  public static CheckReport critical(String checkId, String problem) {
    if (problem.isEmpty()) {
      throw new IllegalArgumentException("the problem is empty; say why the check is critical");
    }
    return new CheckReport(checkId, problem, false);
  }
}
