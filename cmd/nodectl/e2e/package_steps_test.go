package e2e

import (
	"context"
	"errors"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// The steps of TestPackagesUnderSystemd. Each finds node and agent working, and leaves them so, unless it says otherwise.

const (
	reinstall = "apt reinstall ./bin/packages/keycustodian_*.deb"                                            // for the scripts this is an upgrade
	configure = "DPKG_MAINTSCRIPT_PACKAGE=keycustodian /var/lib/dpkg/info/keycustodian.postinst configure 1" // the last step of one
)

func (m machine) isUpgradedFromRelease() {
	m.keeps(socketUnit, func() { m.apt("keycustodian_", "Restarting "+nodeUnit, "Restarting "+agentUnit) })
	m.works()
}

func (m machine) changesFromRelease() {
	m.apt("keycustodian-hardware_", "Restarting "+nodeUnit, "Restarting "+agentUnit)
	m.run("test -f /usr/share/polkit-1/rules.d/60-keycustodian.rules")
	m.works()
}

// keeps runs a step that must neither stop nor restart these units.
func (m machine) keeps(units string, step func()) {
	m.site.t.Helper()
	before := m.show("InvocationID", units)
	step()
	if after := m.show("InvocationID", units); !slices.Equal(before, after) || slices.Contains(m.show("ActiveState", units), "inactive") {
		m.site.t.Fatalf("one of %s was stopped at %s: %s, then %s", units, m.name, before, after)
	}
}

// The agent's sockets stay open through an upgrade, a change of the package and back, and kills of the agent.
func (m machine) keepsSockets() {
	m.keeps(socketUnit, func() {
		restarts := []string{"Restarting " + nodeUnit, "Restarting " + agentUnit}
		m.says(reinstall, restarts...)
		m.works()
		m.apt("keycustodian-hardware_", restarts...)
		m.works()
		m.run("apt purge keycustodian") // of what is left of it
		m.works()
		m.says(strings.Replace(m.command("apt install ./bin/packages/keycustodian_"), "install", "install --purge", 1), restarts...)
		m.works()
		for range 6 { // systemd's usual limit is five starts
			m.endAgent("KILL")
		}
	})
}

// endAgent ends the agent by a signal, and waits until systemd has started it again.
func (m machine) endAgent(signal string) {
	m.site.t.Helper()
	invocation := m.guest.path("/run/systemd/units/invocation:" + agentUnit) // cheaper than systemctl
	before, err := os.Readlink(invocation)
	m.site.must(err)
	m.run("systemctl kill --kill-who main --signal " + signal + " " + agentUnit)
	proctest.Eventually(m.site.t, "the agent is back", func(context.Context) error {
		now, err := os.Readlink(invocation)
		if now == before {
			return errors.New("it has not ended")
		}
		return err
	})
	m.agentSigns()
}

// There is nothing to reload, and trying it does no harm.
func (m machine) survivesSignals() {
	m.keeps(allUnits, func() {
		for _, unit := range []string{nodeUnit, agentUnit} {
			m.says("! systemctl reload "+unit, "not applicable")
			m.run("systemctl kill --signal HUP " + unit + "; systemctl kill --signal PIPE " + unit)
		}
		m.works()
	})
	m.endAgent("TERM")
}

// An agent that cannot start tries again slowly, and works as soon as the cause is gone.
func (m machine) outlastsWrongSetting() {
	m.keeps(socketUnit, func() {
		m.run("cd /var/lib/keycustodian-agent; mv key.pem away; ! systemctl restart " + agentUnit + "; mv away key.pem; cd")
		m.agentSigns()
	})
	// Each failure is followed by the pause, so it cannot be that the next start came sooner, however busy this machine is.
	var starts []float64
	for _, line := range strings.Split(m.run("journalctl --no-pager -o short-monotonic -u "+agentUnit+" _PID=1 | grep Starting | tail -n 2"), "\n")[:2] {
		seconds, _, _ := strings.Cut(strings.TrimLeft(line, "[ "), "]")
		at, err := strconv.ParseFloat(seconds, 64)
		m.site.must(err)
		starts = append(starts, at)
	}
	if starts[1]-starts[0] < 2 {
		m.site.t.Errorf("an agent that failed was started again without a pause: %v", starts)
	}
}

// Another package may reload systemd during a change, while the units are missing. That closes the sockets.
func (m machine) opensSocketsAgain() {
	m.run("mkdir units/away; mv /usr/lib/systemd/system/keycustodian* units/away; systemctl daemon-reload; mv units/away/* /usr/lib/systemd/system")
	m.run(configure)
	m.works()
}

// The socket kms opens by the steps of its page.
func (m machine) servesKubernetes() {
	m.run("nodectl key create app/etcd --type aes-256 --usage encrypt,decrypt")
	m.run(readPage(m.site.t, "integration/agent.md").find("kms.conf"))
	m.works()
	protocols := new(http.Protocols)
	protocols.SetUnencryptedHTTP2(true)
	status := m.post("kms", protocols, "/v2.KeyManagementService/Status", "application/grpc", "\x00\x00\x00\x00\x00")
	if !strings.Contains(status, "\x12\x02ok") { // the field healthz
		m.site.t.Errorf("the plugin's status is %q", status)
	}
}

// The scripts obey policy-rc.d and their argument, and leave a unit stopped or disabled.
func (m machine) startsNothingElse() {
	m.keeps(allUnits, func() {
		m.run("/var/lib/dpkg/info/keycustodian.postinst abort-upgrade 1")
		m.run(`printf '#!/bin/sh\nexit 101\n' > /usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d`)
		m.says(configure, nodeUnit+" still runs the former version")
		m.run("rm /usr/sbin/policy-rc.d")
	})
	m.run("systemctl stop " + nodeUnit + "; systemctl disable " + socketUnit + " " + agentUnit)
	m.apt("keycustodian-hardware_")
	got := append(m.show("ActiveState", allUnits), m.show("UnitFileState", allUnits)...)
	if want := []string{"inactive", "active", "active", "enabled", "disabled", "disabled"}; !slices.Equal(got, want) {
		m.site.t.Errorf("%s are %s, want %s", allUnits, got, want)
	}
	m.run("systemctl enable --now " + allUnits)
	m.works()
}

// A removal stops the services and says so, and an installation brings them back. This step ends with a purge, which leaves the data.
func (m machine) isRemoved() {
	stops := []string{"Stopping " + nodeUnit, "Stopping " + socketUnit, "Stopping " + agentUnit}
	m.says("apt remove keycustodian-hardware", stops...)
	m.run("! grep -sx nodectl /proc/*/comm")
	m.apt("keycustodian_", "Starting "+nodeUnit, "Starting "+socketUnit)
	m.works()
	staying := []string{"stay: /var/lib/keycustodian ", " /var/backups/keycustodian", " /var/log/keycustodian"}
	m.says("apt purge keycustodian keycustodian-hardware", append(stops, staying...)...)
	m.run("! grep -sx nodectl /proc/*/comm && ! ls /etc/systemd/system/*.wants/keycustodian*")
}

// The units of the archive start as they are, with the data that a purge has left. Here the credential is encrypted, by a key on
// the disk instead of a TPM.
func (m machine) runsFromArchive() {
	m.run(`userdel keycustodian; userdel keycustodian-agent; userdel keycustodian-backup; groupdel keycustodian-users
rm -r /etc/systemd/system/keycustodian.service.d/override.conf /var/lib/keycustodian-agent /etc/keycustodian-agent
systemd-creds encrypt --name=seal --with-key=host - /etc/keycustodian/seal.cred < /media/seal/` + m.name + ".seal")
	m.run(m.command("tar -C /usr/local"))
	m.run("chown -R keycustodian: /var/lib/keycustodian; systemctl enable --now keycustodian")
	m.startAgent()
}
