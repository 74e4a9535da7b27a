"""Run the steps for a script: synchronously, or in the rounds of local training."""
