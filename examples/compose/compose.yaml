name: garden
services:
  garden:
    build: {args: [PART=garden]}
    ports: ["8080"]
    volumes: ["./garden/beds.txt:/www/beds.txt:ro"]
    depends_on:
      dice: {condition: service_healthy}
    mem_limit: 64M
  dice:
    build: {args: [PART=dice]}
    environment:
      SIDES: ${SIDES:-20}
    healthcheck:
      test: [CMD, /bin/busybox, wget, -qO-, "http://127.0.0.1:8080/health"]
    mem_limit: 64M
