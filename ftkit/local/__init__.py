"""Local training (DiLoCo and LocalSGD): replicas synchronize once per round instead of in every step."""
