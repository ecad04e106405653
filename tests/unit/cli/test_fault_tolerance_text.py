"""The paragraph in which `colla why` describes a service's fault tolerance."""

from colla.cli.fault_tolerance import describe_tolerance
from colla.model.findings import Finding


def test_an_offline_node_is_the_only_advice_until_it_returns():
    offline = Finding("warning", "nodes_offline", "loft is offline.")
    laptops = Finding("warning", "nodes_often_offline", "It depends on laptops.")
    assert describe_tolerance("It would stop.", offline, [laptops]) == "It would stop. loft is offline."
    assert describe_tolerance("It survives.", None, [laptops]) == "It survives. It depends on laptops."
