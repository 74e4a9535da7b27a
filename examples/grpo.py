"""Train a policy with GRPO, in a nested loop that replicas may leave and join. `# ftkit` marks the port.

ftkit launch --groups 2 -- examples/grpo.py

The task is to answer a digit with the next digit. Each round samples answers from the policy, and then
makes several updates on them. docs/planned-batch.md explains the loop. No replica can take over another one's
data, which comes from the policy and not from a loader, so the script lets its batch shrink.

If a round is too long to repeat, use `manager.epochs(ROUNDS)` around `manager.steps((number + 1) * UPDATES)`.
A replica can then join before any update, so sample from a frozen copy in `state`, and refresh that copy only
if `manager.current_step() == number * UPDATES`.
"""

import torch
from torch import nn
from torch.distributions import Categorical

import ftkit  # ftkit

ROUNDS, UPDATES = 10, 4
DIGITS, PROMPTS, ANSWERS, CLIP = 10, 32, 8, 0.2

model = nn.Sequential(nn.Embedding(DIGITS, 32), nn.Tanh(), nn.Linear(32, DIGITS))
adam = torch.optim.Adam(model.parameters(), lr=0.03)


@torch.no_grad()
def roll_out() -> tuple[torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor]:
    """Sample a group of answers to each prompt, and compare the rewards within each group."""
    prompts = torch.randint(DIGITS, (PROMPTS,))
    distribution = Categorical(logits=model(prompts))
    answers = distribution.sample((ANSWERS,))
    rewards = (answers == (prompts + 1) % DIGITS).float()
    advantages = (rewards - rewards.mean(0)) / (rewards.std(0) + 1e-4)
    return prompts, answers, distribution.log_prob(answers), advantages


manager = ftkit.Manager(planned_batch=False)  # ftkit
policy, optimizer = ftkit.prepare(manager, model, adam)  # ftkit

for number in manager.steps(ROUNDS, count="iterations"):  # ftkit
    manager.seed(number)  # ftkit
    prompts, answers, old_log_probs, advantages = roll_out()

    for _ in range(UPDATES):
        optimizer.zero_grad()
        ratio = (Categorical(logits=policy(prompts)).log_prob(answers) - old_log_probs).exp()
        clipped = ratio.clamp(1 - CLIP, 1 + CLIP)
        (-torch.min(ratio * advantages, clipped * advantages).mean()).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()

    digits = torch.arange(DIGITS)
    with torch.no_grad():
        accuracy = (model(digits).argmax(1) == (digits + 1) % DIGITS).float().mean()
    if manager.writer:  # ftkit
        print(f"round {number}: accuracy {accuracy:.2f}")
