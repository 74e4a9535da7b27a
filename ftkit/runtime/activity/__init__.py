"""Record what a rank spends its time on, for the keeper and the meter."""
