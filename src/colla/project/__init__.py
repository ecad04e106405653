"""Turns a project directory, a Compose file or an image into a deployed service.

The package detects how to build and run a project, stages its files, and diagnoses its failures.
`deploy_pipeline` holds the steps that the CLI and the dashboard share.
"""
