"""New releases, new settings and new certificates."""

import os
import ssl

from kube import VALUES, load_image, run, wait_until
from load import Load


def test_upgrade_from_0_11_0_and_rollback(release):
    load_image("0.11.0")
    chart = f"{os.environ['PREVIOUS_SOURCE']}/config/helm/helenus"
    script = r"--set=initScripts.roles\.cql=CREATE ROLE app;"
    release.helm("install", chart, f"--set={VALUES},image.tag=0.11.0", script)
    release.wait_healthy()
    with Load(release):
        release.upgrade("--set=image.tag=test")
        release.wait_rolled_out()
        release.helm("rollback")
        release.wait_rolled_out()
        assert "0.11.0" in release.admin(0, "--version")
        release.upgrade("--set=image.tag=test")
        release.wait_rolled_out()
        release.admin(0, "finalizeupgrade")
        release.wipe(1)
        release.wait_healthy()


def test_changed_setting_and_rollback(cluster):
    with Load(cluster):
        cluster.upgrade("--set=settings.shutdown_timeout=30s")
        cluster.wait_rolled_out()
        before = cluster.containers()
        cluster.helm("rollback")
        cluster.wait_rolled_out()
        assert not set(before.values()) & set(cluster.containers().values())


def test_renewed_certificate_needs_no_restart(release, tmp_path):
    def publish_certificate(name):
        run(os.environ["BINARY_UNDER_TEST"], "cert", "node", name, "--host=helenus", "--host=localhost", cwd=tmp_path)
        files = [f"--from-file=tls.crt={name}.pem", f"--from-file=tls.key={name}.key", "--from-file=ca.crt=ca.pem"]
        secret = release.kubectl("create", "secret", "generic", "tls", *files, "--dry-run=client", "-oyaml", cwd=tmp_path)
        release.kubectl("apply", "--filename=-", input=secret)
        return ssl.PEM_cert_to_DER_cert((tmp_path / f"{name}.pem").read_text())

    def served_certificates():
        return {ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate((address, 9042))) for address in release.addresses()}

    run(os.environ["BINARY_UNDER_TEST"], "cert", "ca", cwd=tmp_path)
    first = publish_certificate("first")
    release.install("--set=tls.existingSecret=tls,replicas=4")
    release.wait_healthy(4)
    context = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    with Load(release, ssl_context=context, ssl_options={"server_hostname": "helenus"}):
        containers = release.containers()
        assert served_certificates() == {first}
        renewed = publish_certificate("renewed")
        wait_until("all pods serve the new certificate", lambda: served_certificates() == {renewed})
        assert release.containers() == containers
        # The Job connects to the internode port with the new certificate.
        release.scale(3)
