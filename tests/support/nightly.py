"""The parts of `.ci/nightly`, and the skips that it permits.

`.ci/nightly` and the workflow list the parts by running this file before anything is installed, so it may
import only the standard library.
"""

from __future__ import annotations

PARTS: dict[str, tuple[str, ...]] = {
    "volume-faults": ("tests/cluster/test_volume_faults.py", "tests/cluster/test_two_disks.py"),
    "volume-store": ("tests/cluster/test_volume_differential.py", "tests/cluster/test_store_faults.py"),
    "bad-sectors": ("tests/unit/volumes/test_bad_sectors.py",),
    "torn-copies": ("tests/unit/volumes/test_torn_copies.py", "tests/cluster/test_store_checks.py"),
    "damaged-nodes": (
        "tests/cluster/test_damaged_backups.py",
        "tests/cluster/test_damaged_environments.py",
        "tests/cluster/test_damaged_files.py",
        "tests/cluster/test_damaged_volumes.py",
    ),
    "hangs": ("tests/cluster/test_hangs.py", "tests/cluster/test_slow_flushes.py"),
    "large-volumes": (
        "tests/cluster/test_large_uploads.py",
        "tests/cluster/test_anonymous_uploads.py",
        "tests/cluster/test_temporary_files.py",
        "tests/cluster/test_tracked_volumes.py",
    ),
    "volume-apps": (
        "tests/cluster/test_stateful_apps.py",
        "tests/cluster/test_self_hosted_apps.py",
        "tests/cluster/test_volume_moves.py",
        "tests/cluster/test_last_writes.py",
        "tests/cluster/test_snapshots.py",
        "tests/cluster/test_snapshot_attacks.py",
        "tests/cluster/test_confinement.py",
    ),
    "space": (
        "tests/cluster/test_space.py",
        "tests/cluster/test_space_advice.py",
        "tests/cluster/test_space_full_nodes.py",
    ),
    "programs-mariadb": ("tests/cluster/test_programs_with_mariadb.py",),
    "programs-postgresql": ("tests/cluster/test_programs_with_postgresql.py",),
    # The tests that use tests/support/cluster/container_cluster.py share fixed user ids, so they must be in
    # the same part.
    "compose-apps": (
        "tests/cluster/test_audience.py",
        "tests/cluster/test_bigger_disk.py",
        "tests/cluster/test_pods.py",
        "tests/cluster/test_private_app.py",
        "tests/conformance/environments/test_unprivileged_user.py",
    ),
    "compose-comparison": (
        "tests/cluster/test_compose_comparison.py",
        "tests/cluster/test_pod_health.py",
        "tests/unit/project/test_compose_config.py",
    ),
    "docker": (
        "tests/cluster/test_docker_failover.py",
        "tests/cluster/test_moving_in_containers.py",
        "tests/cluster/test_music_folder.py",
        "tests/cluster/test_volume_mounts.py",
        "tests/conformance/environments/test_docker.py",
        "tests/conformance/environments/test_image_platforms.py",
    ),
    "machine": ("tests/cluster/test_machine.py",),
    "machine-upgrades": ("tests/cluster/test_upgrades_in_machine.py",),
    "host-setup": ("tests/cluster/test_minimal_machine.py", "tests/cluster/test_missing_tools.py"),
    "upgrades": (
        "tests/cluster/test_upgrades.py",
        "tests/cluster/test_released_versions.py",
        "tests/unit/node/test_release_download.py",
    ),
    "next-release": ("tests/cluster/test_next_release.py",),
    "platforms": (
        "tests/cluster/test_windows.py",
        "tests/cluster/test_macos_bundle.py",
        "tests/cluster/test_mixed_platforms.py",
    ),
    "conformance": ("tests/conformance/",),
    "deploy": (
        "tests/cluster/test_advice.py",
        "tests/cluster/test_deploy_diagnosis.py",
        "tests/cluster/test_example_packages.py",
    ),
    "generators": ("tests/cluster/test_generated_projects.py",),
    "internet": ("tests/cluster/test_internet.py", "tests/cluster/test_internet_floods.py"),
    "homes": (
        "tests/cluster/test_homes.py",
        "tests/cluster/test_invites_in_homes.py",
        "tests/cluster/test_network_advice.py",
    ),
    "dns": ("tests/cluster/test_dns_failover.py", "tests/cluster/test_public_ports.py"),
    "sign-in": (
        "tests/cluster/test_sign_in.py",
        "tests/cluster/test_domain_setup.py",
        "tests/cluster/test_base_url.py",
        "tests/cluster/test_dashboard_phone.py",
        "tests/cluster/test_proxies_and_vpns.py",
    ),
    "laptops": (
        "tests/cluster/test_laptops.py",
        "tests/cluster/test_two_homes.py",
        "tests/cluster/test_set_aside_writes.py",
        "tests/scenarios/test_laptops.py",
        "tests/scenarios/test_two_homes.py",
    ),
    "phones": (
        "tests/cluster/test_phones.py",
        "tests/cluster/test_own_login_setup.py",
        "tests/unit/node/test_https_at_home.py",
    ),
    "clients": (
        "tests/cluster/test_real_clients.py",
        "tests/cluster/test_actual_budget.py",
        "tests/cluster/test_caddy_comparison.py",
    ),
    "monitoring": (
        "tests/cluster/test_alerts.py",
        "tests/cluster/test_metrics.py",
        "tests/cluster/test_standbys.py",
        "tests/cluster/test_volume_remedies.py",
    ),
    "processes": (
        "tests/cluster/test_release_command.py",
        "tests/cluster/test_jobs.py",
        "tests/cluster/test_django_project.py",
        "tests/cluster/test_direct_egress.py",
    ),
    "sources": ("tests/cluster/test_deploy_sources.py", "tests/cluster/test_starter_apps.py"),
    "spread": ("tests/cluster/test_spread.py",),
    "drive": (
        "tests/cluster/test_starter_drive.py",
        "tests/cluster/test_starter_read_only.py",
        "tests/cluster/test_token_limits.py",
    ),
    "app-upgrades": (
        "tests/cluster/test_app_upgrade.py",
        "tests/cluster/test_recommended_apps.py",
        "tests/cluster/test_starter_calendar.py",
        "tests/cluster/test_starter_files_page.py",
        "tests/cluster/test_starter_files_requests.py",
        "tests/cluster/test_starter_wiki.py",
        "tests/cluster/test_starter_wiki_pages.py",
    ),
    "dashboard": (
        "tests/cluster/test_dashboard_actions.py",
        "tests/cluster/test_dashboard_laptops.py",
        "tests/cluster/test_dashboard_one_node.py",
        "tests/cluster/test_dashboard_snapshots.py",
        "tests/cluster/test_dashboard_truth.py",
    ),
    "backups": ("tests/cluster/test_backups.py", "tests/unit/node/backups/"),
    "recovery": (
        "tests/cluster/test_foreign_recovery_file.py",
        "tests/cluster/test_many_departures.py",
        "tests/cluster/test_quiet_status.py",
        "tests/cluster/test_recovery.py",
        "tests/cluster/test_recovery_file.py",
        "tests/cluster/test_rejoining.py",
        "tests/cluster/test_removed_member.py",
        "tests/cluster/test_transfer_finality.py",
    ),
    "defaults": (
        "tests/cluster/test_complete_restores.py",
        "tests/cluster/test_disallowed_primary.py",
        "tests/cluster/test_home_directory.py",
        "tests/cluster/test_output_commit.py",
        "tests/cluster/test_private_files.py",
        "tests/cluster/test_private_output.py",
    ),
    "succession": ("tests/cluster/test_succession.py",),
    "lost-founder": ("tests/cluster/test_lost_founder.py",),
    "sites": ("tests/cluster/test_sites.py", "tests/scenarios/test_sites.py"),
    "kubernetes": ("tests/cluster/test_kubernetes.py", "tests/cluster/test_node_image.py"),
    "demo": ("tests/cluster/test_demo.py",),
    "groups": (
        "tests/cluster/test_access_tokens.py",
        "tests/cluster/test_audit.py",
        "tests/cluster/test_corruption.py",
        "tests/cluster/test_example_calendar.py",
        "tests/cluster/test_examples.py",
        "tests/cluster/test_failover.py",
        "tests/cluster/test_joining.py",
        "tests/cluster/test_membership.py",
        "tests/cluster/test_messaging.py",
        "tests/cluster/test_moving_in.py",
        "tests/cluster/test_nat.py",
        "tests/cluster/test_partition.py",
        "tests/cluster/test_redeploy.py",
        "tests/cluster/test_resource_shares.py",
        "tests/cluster/test_restart_during_put.py",
        "tests/cluster/test_survival.py",
    ),
    "cluster": ("tests/cluster/",),
    "scenarios": ("tests/scenarios/", "tests/unit/lab/"),
    "rest": ("",),
    "debian-13-docker": (),
    "debian-13-containerd": (),
    "debian-13-podman": (),
    "repeat": (),
    "readme": (),
    "chaos": (),
    "soak": (),
    "coverage": (),
}
"""Part name -> path prefixes. The first match wins, and `rest` matches every path.

For a part without prefixes, `.ci/nightly` runs a command of its own.
"""

PERMITTED_SKIPS = {
    "conformance check does not apply": "The environment declares that it lacks the feature under test.",
    "COLLA_STARTERS": "Three project generators need GitHub, which only the workflow is sure to reach.",
    "COLLA_TEMPLATES": "The app catalog is third-party data that is not in the repository.",
}
"""Text in the reason of a skip -> why that skip is acceptable."""


def part_of(nodeid: str) -> str:
    """Return the name of the one part that runs the nightly test with this pytest node id."""
    return next(name for name, prefixes in PARTS.items() if nodeid.startswith(prefixes))


if __name__ == "__main__":
    print(*PARTS, sep="\n")
