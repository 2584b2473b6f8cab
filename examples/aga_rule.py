"""The period rule of Gossip-AGA (Chen et al. 2021, eq. 9), as an extension.

Usage: tacit run --method 'gossip(schedule=aga_rule.py, exponent=0.5)'
"""


class Rule:
    needs = ["loss", "run_length"]

    def __init__(self, initial_period=4, exponent=0.25, max_period=64):
        self.initial_period = initial_period
        self.exponent = exponent
        self.max_period = max_period
        self.initial_loss = None

    def start(self, run):
        """Return the first period."""
        self.warmup = min(run.steps // 20, 5 * run.steps_per_epoch or run.steps)
        return self.initial_period

    def next(self, average):
        """Return the period after a global average. tacit rounds it up."""
        if self.initial_loss is None:
            self.initial_loss = average.loss
        elif average.step < self.warmup:
            self.initial_loss = (self.initial_loss + average.loss) / 2
        else:
            growth = (self.initial_loss / average.loss) ** self.exponent
            return min(growth * self.initial_period, self.max_period)
        return average.period
