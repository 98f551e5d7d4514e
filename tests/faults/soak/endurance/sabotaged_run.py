"""Show that the run's checks can fail: one short run has every sabotage, and a control has none."""

import itertools
from concurrent.futures import ThreadPoolExecutor

from tests.faults.soak.endurance import growth, leaks
from tests.faults.soak.endurance.run import SAMPLE_SECONDS, Endurance
from tests.faults.soak.endurance.sabotages import END, SABOTAGES, SAMPLES


class Sabotaged(Endurance):
    launcher = leaks.__name__
    catch_up_seconds = 8  # these waits are certain to expire
    settle_seconds = 10

    def __init__(self, seed, directory):
        super().__init__(seed, directory)
        self._moments = itertools.count(1)

    def finish(self):
        self._sabotage(END)
        return super().finish()

    def _sample(self):
        self._sabotage(next(self._moments))
        return super()._sample()

    def _sabotage(self, moment):
        for sabotage in SABOTAGES:
            if sabotage.moment == moment:
                sabotage.apply(self)


def undetected_sabotages(seed, directory):
    """Return the sabotages whose violation the sabotaged run does not report, or the control reports too."""
    # Each run has its own servers, and mostly waits for its next sample.
    with ThreadPoolExecutor(1) as executor:
        control_run = executor.submit(_violations, Endurance, seed, directory / "control")
        sabotaged = _violations(Sabotaged, seed, directory / "sabotaged")
        control = control_run.result()
    undetected = []
    for sabotage in SABOTAGES:
        if sabotage.is_reported(control):
            undetected.append(f"{sabotage.name}: also reported without the sabotage")
        elif not sabotage.is_reported(sabotaged):
            undetected.append(f"{sabotage.name}: not reported")
    return undetected


def _violations(run_class, seed, directory):
    directory.mkdir()
    with run_class(seed, directory) as run:
        samples = run.run(SAMPLES * SAMPLE_SECONDS)
        violations = run.finish()
    violations += growth.violations(growth.compare(samples))
    (directory / "violations.txt").write_text("\n".join(violations))
    return violations
