"""Simulated time. A task is a generator that yields the seconds to sleep, or None until wake()."""
import heapq
import itertools


class Task:
    def __init__(self, clock, steps):
        self._clock, self._steps, self.ticket = clock, steps, None
        self.is_over = False

    def wake(self, after_s=0.0, error=None):
        """Ends the present sleep. error: is raised in the task."""
        if not self.is_over:
            self.ticket = next(self._clock.tickets)
            heapq.heappush(self._clock.due, (self._clock.now_s + after_s, self.ticket, self, error))

    def advance(self, error):
        self.ticket = None
        try:
            seconds = self._steps.throw(error) if error else next(self._steps)
        except StopIteration:
            self.is_over = True
            return
        if seconds is not None and self.ticket is None:
            self.wake(seconds)


class Clock:
    def __init__(self):
        self.now_s, self.due, self.tickets = 100.0, [], itertools.count()

    def spawn(self, steps, after_s=0.0):
        task = Task(self, steps)
        task.wake(after_s)
        return task

    def run(self, is_done, until_s):
        while self.due and not is_done() and self.now_s < until_s:
            self.now_s, ticket, task, error = heapq.heappop(self.due)
            if ticket == task.ticket and not task.is_over:
                task.advance(error)
