"""Time limits that do not expire when a busy machine stalls the test or a server."""

from tests.support.deadlines import long_diagnostic_timeouts as long_diagnostic_timeouts
