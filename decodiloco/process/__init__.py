"""What every process of a run needs: logs, signals, clocks, and files shared with its launcher."""
