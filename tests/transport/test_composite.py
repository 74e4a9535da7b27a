"""Sparse tensors, quantized tensors and tensor subclasses are transferred, and storage stays resizable."""

from __future__ import annotations

import pytest
import torch
from torch.testing._internal.two_tensor import TwoTensor

from transport import MalformedState, StateMismatch, decode, encode
from transport.state.match import Examples
from transport.state.subclasses import Recipe

DENSE = torch.tensor([[0.0, 1.5], [2.0, 0.0]])
KINDS = {
    "coo": DENSE.to_sparse,
    "uncoalesced": lambda: torch.sparse_coo_tensor([[1, 1]], DENSE, (3, 2), check_invariants=True),
    "csr": DENSE.to_sparse_csr,
    "bsc": lambda: DENSE.to_sparse_bsc((1, 2)),
    "per tensor": lambda: torch.quantize_per_tensor(DENSE, 0.1, 3, torch.quint8),
    "per channel": lambda: torch.quantize_per_channel(
        DENSE, torch.tensor([0.1, 0.2]), torch.tensor([0, 1]), 1, torch.qint8
    ),
}


@pytest.mark.filterwarnings("ignore::UserWarning")  # torch calls some of these layouts beta or deprecated
@pytest.mark.parametrize("kind", KINDS)
def test_a_sparse_or_quantized_tensor_arrives_whatever_the_destination_holds(kind):
    tensor = KINDS[kind]()
    data = encode({"t": tensor}).tobytes()
    for into in (None, {"t": torch.zeros(2, 2)}, {"t": tensor.clone()}):
        torch.testing.assert_close(decode(data, into)["t"], tensor, rtol=0, atol=0)
    assert torch.equal(decode(encode({"t": DENSE}).tobytes(), {"t": tensor})["t"], DENSE)


def test_a_subclass_is_received_into_an_existing_instance_only():
    def nested(start):
        return TwoTensor(*(TwoTensor(DENSE + start + i, DENSE - start - i) for i in range(2)))

    data, own = encode({"t": nested(1)}).tobytes(), nested(7)
    assert decode(data, {"t": own})["t"] is own
    assert torch.equal(own.a.a, DENSE + 1)
    assert torch.equal(own.b.b, DENSE - 2)
    with pytest.raises((StateMismatch, MalformedState), match="TwoTensor"):
        decode(data)


def test_sending_and_receiving_leave_a_tensor_resizable():
    sent, received = torch.ones(4), torch.zeros(4)
    decode(encode({"t": sent}).tobytes(), {"t": received})
    for tensor in (sent, received):
        assert tensor.resize_(1000)[:4].eq(1).all()


def test_a_subclass_that_torch_load_would_accept_is_created():
    data = encode([TwoTensor(TwoTensor(DENSE, DENSE + 1), TwoTensor(DENSE + 2, DENSE + 3))]).tobytes()
    with torch.serialization.safe_globals([TwoTensor]):
        (found,) = decode(data)
    assert [part[0, 0] for part in (found.a.a, found.a.b, found.b.a, found.b.b)] == [0, 1, 2, 3]


@pytest.mark.parametrize("path", ["builtins:print", "builtins:dict", "torch:Tensor", "this:s"])
def test_a_recipe_can_name_only_an_imported_wrapper(path, capsys):
    assert Recipe(*path.split(":"), None, DENSE.shape, (2, 1)).find_class() is None
    assert not capsys.readouterr().out


class WithScale(TwoTensor):
    def __tensor_flatten__(self):
        return ["a", "b"], self.scale

    @staticmethod
    def __tensor_unflatten__(parts, scale, *_):
        made = WithScale(**parts)
        made.scale = scale
        return made


def test_an_instance_with_other_attributes_is_not_filled_in_place():
    """Its inner tensors would be read with the wrong scale."""
    sent, own = (WithScale.__tensor_unflatten__({"a": DENSE + n, "b": DENSE - n}, n) for n in (2, 3))
    with pytest.raises(StateMismatch, match="attributes 2, not 3"):
        decode(encode([sent]).tobytes(), [own])
    assert decode(encode([sent]).tobytes(), Examples([], [own]))[0].scale == 2
