"""iroh objects in reference cycles are freed on a separate thread, because iroh may hold locks during GC."""

import gc
import threading

import iroh
from iroh import iroh_ffi
from support.waiting import eventually

from colla.node.links.iroh_patches import install_finalizer_thread


async def test_cyclic_garbage_is_freed_once_on_separate_thread(monkeypatch):
    install_finalizer_thread()
    plain = iroh.EndpointBuilder()
    in_a_circle = iroh.EndpointBuilder()
    in_a_circle.itself = in_a_circle
    freed_by = {plain._handle: [], in_a_circle._handle: []}
    call = iroh_ffi._uniffi_rust_call

    def watched(function, *arguments):
        if function.__name__.endswith("free_endpointbuilder"):
            freed_by.get(arguments[0], []).append(threading.current_thread().name)
        return call(function, *arguments)

    monkeypatch.setattr(iroh_ffi, "_uniffi_rust_call", watched)
    del plain, in_a_circle
    gc.collect()
    await eventually(lambda: all(freed_by.values()))
    gc.collect()
    assert list(freed_by.values()) == [[threading.current_thread().name], ["iroh-garbage"]]
