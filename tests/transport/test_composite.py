"""Sparse tensors, quantized tensors and tensor subclasses are transferred, and storage stays resizable."""

from __future__ import annotations

import pytest
import torch
from torch.testing._internal.two_tensor import TwoTensor

from transport import MalformedState, StateMismatch, decode, encode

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
