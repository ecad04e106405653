# Everything that people and CI do with a checkout. Each target first makes .venv when it is missing or older than
# the lock: needs Python 3.11 or newer, make, and nothing else (tools/bootstrap.py).

BIN := .venv/bin
INSTALLED := .venv/.installed
PYTHON ?= python3
# Many images set this. Each of the hundreds of processes that tests start would then compile all that it imports.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help demo bundle bundle-test test thorough check same format reference picture axe bench fuzz chaos chaos-data lies paper scale hunt soak faithful lock clean

help: $(INSTALLED) ## install everything into .venv and show this
	@echo "Ready. Next:"
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/  make \1@\2/p' Makefile | while IFS=@ read -r what why; do \
	  printf '%-18s %s\n' "$$what" "$$why"; done
	@echo 'To call colla by its name in this terminal: export PATH="$(CURDIR)/$(BIN):$$PATH"'

demo: $(INSTALLED) ## six nodes lose computers one by one and keep two services alive (KEEP=1, SITE=folder)
	@$(BIN)/colla demo $(if $(filter-out 0 no false,$(KEEP)),--keep) $(if $(SITE),--site "$(SITE)")

test: $(INSTALLED) ## the tests, within ten minutes; skips and their reasons stand at the end (ARGS="-k presence")
	@$(BIN)/python -m pytest -n 4 --dist loadscope $(or $(ARGS),-m "not thorough")

thorough: $(INSTALLED) ## the tests for which those ten minutes have no room; CI runs both
	@$(BIN)/python -m pytest -n 3 --dist loadscope -m thorough $(ARGS)

bundle: $(INSTALLED) ## pack colla with its own Python into dist/colla.sh: then invitations install it
	@$(BIN)/python tools/bundle.py

bundle-test: $(INSTALLED) ## friends on a bare system without Python join by the line and by the file (root, debootstrap)
	@$(BIN)/python tools/bundle_test.py $(ARGS)

check: $(INSTALLED) ## formatting, lint, types and the layers
	@$(BIN)/ruff format --check --quiet . || { echo "make format mends this" >&2; exit 1; }
	@$(BIN)/ruff check --quiet .
	@$(BIN)/mypy
	@$(BIN)/lint-imports --no-cache --no-logo

same: $(INSTALLED) ## prove that nodes do the same as in another version, step by step (REV=HEAD, ARGS="--quick")
	@nice -n 19 $(BIN)/python tools/same.py $(if $(REV),"$(REV)") $(ARGS)

format: $(INSTALLED) ## format the code and mend what ruff can mend
	@$(BIN)/ruff format .
	@$(BIN)/ruff check --fix .

reference: $(INSTALLED) ## write the generated parts of docs/reference again, after a change of what they show
	@$(BIN)/python tools/reference.py

picture: $(INSTALLED) ## record the README's loop and the docs' screenshots from a real group (needs chromium)
	@PYTHONPATH=tests/support $(BIN)/python tools/picture.py

axe: $(INSTALLED) ## fetch axe-core, with which the tests judge whether everybody can use the page (needs npm)
	@cd .venv && npm pack --silent axe-core@4.14.1 >/dev/null \
	  && echo "e6b0ce02b84d892e2e33e403485e7f3d6c29e2be6df65daf44d89ba564139745  axe-core-4.14.1.tgz" | sha256sum -c --quiet \
	  && tar -xzf axe-core-4.14.1.tgz --strip-components 1 package/axe.min.js

bench: $(INSTALLED) ## the benchmark tables of docs/reference/benchmarks.md (ARGS="--quick")
	@$(BIN)/python -m benchmarks $(ARGS)

fuzz: $(INSTALLED) ## feed hostile bytes to everything that reads bytes from others (ARGS="--inputs 1000000 wire")
	@$(BIN)/python -m fuzz $(ARGS)

chaos: $(INSTALLED) ## random scenarios in virtual time, every safety check on (ARGS="--count 20000 --budget 1h")
	@nice -n 19 $(BIN)/python -m lab chaos $(ARGS)

chaos-data: $(INSTALLED) ## the same with services that keep data: no confirmed note may be lost (ARGS="--count 20000")
	@nice -n 19 $(BIN)/python -m lab data $(ARGS)

lies: $(INSTALLED) ## a member's node, changed in every message, against a service of others (SEEDS=1000)
	@COLLA_LIAR_SEEDS=$(or $(SEEDS),1000) nice -n 19 $(BIN)/python -m pytest -q tests/scenarios/test_changed_node.py $(ARGS)

paper: $(INSTALLED) ## the paper's validation: iterations until a group is consistent; takes hours (ARGS="--runs 50")
	@nice -n 19 $(BIN)/python -m lab paper $(ARGS)

scale: $(INSTALLED) ## what groups of ten to a thousand nodes cost, and how quick they are (ARGS="--nodes 50")
	@nice -n 19 $(BIN)/python -m lab scale $(ARGS)

hunt: $(INSTALLED) ## thousands of small worlds of membership changes under partitions (ARGS="--count 10000")
	@nice -n 19 $(BIN)/python -m lab membership $(ARGS)

soak: $(INSTALLED) ## an hour of real nodes under random faults and silent connections (ARGS="--minutes 5")
	@$(BIN)/python benchmarks/_soak.py $(ARGS)

faithful: $(INSTALLED) ## start each app of a catalogue with stub images and compare with its file; resumes (ARGS="ghost n8n")
	@PYTHONPATH=tests/support nice -n 19 $(BIN)/python tools/faithful.py $(ARGS)

lock: $(INSTALLED) ## resolve requirements.lock again after a change of pyproject.toml (UPGRADE=1: newest versions)
	@$(BIN)/python tools/bootstrap.py lock $(if $(UPGRADE),--upgrade)

clean: ## remove everything that make made
	@rm -rf .venv dist .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache
	@find src lab tests benchmarks tools -name __pycache__ -type d -prune -exec rm -rf {} +

$(INSTALLED): requirements.lock pyproject.toml tools/bootstrap.py
	@for python in "$(PYTHON)" python3.14 python3.13 python3.12 python3.11 python; do \
	  if "$$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1; then \
	    exec "$$python" tools/bootstrap.py install; \
	  fi; \
	done; \
	echo "make: no Python 3.11 or newer found. Install one, or name it: make PYTHON=/path/to/python3" >&2; exit 1
