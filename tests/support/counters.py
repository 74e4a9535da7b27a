"""The order in which plain torch reads data that counts its passes."""


def plain(loader, epochs=4):
    return [x for _ in range(epochs) for batch in loader for x in batch.tolist()]
