"""GRPO in nested loops over `epochs` and `steps`, which replicas may join before any update."""

import copy

import torch
from torch import nn
from torch.distributions import Categorical

import ftkit

ROUNDS, UPDATES = 10, 4
DIGITS, PROMPTS, ANSWERS, CLIP = 10, 32, 8, 0.2

model = nn.Sequential(nn.Embedding(DIGITS, 32), nn.Tanh(), nn.Linear(32, DIGITS))
old_policy = copy.deepcopy(model).requires_grad_(False)
adam = torch.optim.Adam(model.parameters(), lr=0.03)


def roll_out() -> tuple[torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor]:
    """Sample a group of answers to each prompt, and compare the rewards within each group."""
    prompts = torch.randint(DIGITS, (PROMPTS,))
    distribution = Categorical(logits=old_policy(prompts))
    answers = distribution.sample((ANSWERS,))
    rewards = (answers == (prompts + 1) % DIGITS).float()
    advantages = (rewards - rewards.mean(0)) / (rewards.std(0) + 1e-4)
    return prompts, answers, distribution.log_prob(answers), advantages


manager = ftkit.Manager(state={"old_policy": old_policy})
policy, optimizer = ftkit.prepare(manager, model, adam)

for number in manager.epochs(ROUNDS):
    # A replica that joins later in the round has received the frozen copy.
    if manager.current_step() == number * UPDATES:
        old_policy.load_state_dict(model.state_dict())
    manager.seed(number)
    prompts, answers, old_log_probs, advantages = roll_out()

    for _ in manager.steps((number + 1) * UPDATES):
        optimizer.zero_grad()
        ratio = (Categorical(logits=policy(prompts)).log_prob(answers) - old_log_probs).exp()
        clipped = ratio.clamp(1 - CLIP, 1 + CLIP)
        (-torch.min(ratio * advantages, clipped * advantages).mean()).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()

    digits = torch.arange(DIGITS)
    with torch.no_grad():
        accuracy = (model(digits).argmax(1) == (digits + 1) % DIGITS).float().mean()
    if manager.is_checkpoint_writer():
        print(f"round {number}: accuracy {accuracy:.2f}")
