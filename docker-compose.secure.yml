# The cluster of docker-compose.yml with password authentication and required TLS:
#   export HELENUS_AUTH_SUPERUSER_PASSWORD=...
#   docker compose -f docker-compose.secure.yml up -d
#   docker compose -f docker-compose.secure.yml cp node1:/var/lib/cassandra/tls/ca.pem .
#   helenus shell 127.0.0.1 --username cassandra --ca-file ca.pem
# The password only creates the first superuser; change it later with ALTER ROLE. Every `up` renews
# the node certificates for a year. The CA's key stays in a volume that no node mounts. The nodes
# prove their membership with these certificates, so they need no cluster.secret.
x-tool: &tool
  image: ${HELENUS_IMAGE:-helenus:latest}
  pull_policy: never
  read_only: true
  user: cassandra
  network_mode: none
  healthcheck: { disable: true }

x-certificate: &certificate
  <<: *tool
  entrypoint: helenus cert node node --dir /ca --out /var/lib/cassandra/tls
    --host localhost --host 127.0.0.1
  depends_on: { ca: { condition: service_completed_successfully } }

x-environment: &environment
  HELENUS_AUTH_AUTHENTICATOR: password
  HELENUS_AUTH_SUPERUSER_PASSWORD: ${HELENUS_AUTH_SUPERUSER_PASSWORD:?set the superuser's password}
  HELENUS_TLS_CLIENT: required
  HELENUS_TLS_INTERNODE: required
  HELENUS_TLS_HTTP: required
  HELENUS_TLS_CERTIFICATE_FILE: /var/lib/cassandra/tls/node.pem
  HELENUS_TLS_KEY_FILE: /var/lib/cassandra/tls/node.key
  HELENUS_TLS_CA_FILE: /var/lib/cassandra/tls/ca.pem

services:
  ca:
    <<: *tool
    command: cert ca --dir /var/lib/cassandra --if-not-exists
    volumes: ["ca:/var/lib/cassandra"]
  certificate1:
    <<: *certificate
    command: --host node1 --host 172.30.77.11
    volumes: ["ca:/ca:ro", "secure1:/var/lib/cassandra"]
  certificate2:
    <<: *certificate
    command: --host node2 --host 172.30.77.12
    volumes: ["ca:/ca:ro", "secure2:/var/lib/cassandra"]
  certificate3:
    <<: *certificate
    command: --host node3 --host 172.30.77.13
    volumes: ["ca:/ca:ro", "secure3:/var/lib/cassandra"]
  node1:
    extends: { file: docker-compose.yml, service: node1 }
    environment: *environment
    volumes: ["secure1:/var/lib/cassandra", "secure-backups:/backups"]
    depends_on: { certificate1: { condition: service_completed_successfully } }
  node2:
    extends: { file: docker-compose.yml, service: node2 }
    environment: *environment
    volumes: ["secure2:/var/lib/cassandra", "secure-backups:/backups"]
    depends_on: { certificate2: { condition: service_completed_successfully } }
  node3:
    extends: { file: docker-compose.yml, service: node3 }
    environment: *environment
    volumes: ["secure3:/var/lib/cassandra", "secure-backups:/backups"]
    depends_on: { certificate3: { condition: service_completed_successfully } }

networks:
  helenus:
    ipam:
      config:
        - subnet: 172.30.77.0/24
          gateway: 172.30.77.1
          ip_range: 172.30.77.128/25

volumes:
  ca:
  secure1:
  secure2:
  secure3:
  secure-backups:
