package e2e

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	nodeUnit   = "keycustodian.service"
	socketUnit = "keycustodian-agent.socket"
	agentUnit  = "keycustodian-agent.service"
	allUnits   = nodeUnit + " " + socketUnit + " " + agentUnit

	backupFiles = "/var/backups/keycustodian/*.backup"
)

// Three Debian 13 machines with a running systemd get their packages from apt, and follow the manual for node and agent: a and b
// with the previous release, c with this version. Then the packages are upgraded, changed and removed while clients make and use keys.
// The escrow and the backup schedule of a and b are from before their upgrade.
//
// The guests have no TPM, so the seal secret is on "another disk", as docs/tasks/seal-secret.md describes. LimitMEMLOCK is lower than in
// the unit where this process may not raise its own limit.
func TestPackagesUnderSystemd(t *testing.T) {
	testtier.Slowest(t)
	testtier.Programs(t, "git", "mmdebstrap", "systemd-nspawn", "nsenter", "ip", "openssl")
	testtier.Root(t)
	t.Parallel()
	image, released, present := guestImage(t, debian13), releasedPackages(t), presentPackages(t)
	if !proctest.InOwnNetwork(t) {
		return
	}
	s, install := newSite(t), readPage(t, "getting-started/install.md")
	var all []machine
	for i, packages := range []string{released, released, present} {
		m := machine{s.at(string(rune('a' + i))), install}
		m.boot(image, fmt.Sprintf("10.0.0.%d", i+1))
		m.download(packages)
		m.apt("keycustodian_")
		m.expect("inactive", "disabled")
		m.download(present)
		all = append(all, m)
	}
	a, b, c := all[0], all[1], all[2]
	d := s.withPeople()
	a.withoutTPM()
	b.withoutTPM()
	r := d.manually()
	r.startNode("a")
	r.startNode("b")
	d.at("alice").carry(c.place, "*.person")
	setUp := strings.TrimSpace(renamed(d.guide.find("node setup"), "a", "c")) + " --seal-source file:/srv/seal/c.seal"
	c.says("mkdir -m 700 /srv/seal; ! "+setUp, "must be able to own and read files")
	c.run("test ! -e /var/lib/keycustodian; chmod 755 /srv/seal; umask 077; " + setUp)
	// The tests' build of nodectl does not look for the socket of an installed node.
	c.run("export NODECTL_ADDR=unix:/run/keycustodian/socket")
	r.setUpCluster()
	d.makeEscrow()
	d.addAgentClient()
	for _, m := range []machine{a, b} {
		m.scheduleBackups()
	}
	c.run("unset NODECTL_ADDR") // the remaining commands are an operator's
	for _, m := range all {
		m.startAgent()
	}

	a.writesBackup()
	b.writesBackup()

	p, l := d.cluster(all), proctest.NewLedger(t)
	pace := time.Tick(200 * time.Millisecond) // without it the load takes all CPU while apt runs
	l.KeyType = func(*rand.Rand) string { <-pace; return "ecdsa-p256" }
	stop := p.Load(proctest.Seed(t), l, 1, nil)
	l.AwaitProgress(p)
	uses := l.Uses()
	a.isUpgradedFromRelease()
	if l.Uses() == uses {
		t.Error("no key was used during the upgrade")
	}
	b.changesFromRelease()
	l.AwaitProgress(p)
	stop()
	r.checkEscrow()
	a.run("rm " + backupFiles)
	b.run("rm " + backupFiles)

	c.startNginx()
	c.servesDuring(c.keepsSockets)
	c.survivesSignals()
	c.outlastsWrongSetting()
	c.opensSocketsAgain()
	c.servesKubernetes()
	a.writesBackup()
	b.writesBackup()
	a.startsNothingElse()
	b.isRemoved()
	b.runsFromArchive()

	p.AwaitReady()
	l.CheckStates(p)
	l.EnableAll(p)
	l.Compare(p.AwaitAgreement())
	l.CheckKeysUsable(p)
}

// makeEscrow has a and b write the people's files.
func (d *deployment) makeEscrow() {
	d.t.Helper()
	open := "nodectl dkek escrow --threshold 2 --reason vault"
	for _, p := range [][2]string{{"alice", "a"}, {"bob", "a"}, {"carol", "b"}} {
		open += fmt.Sprintf(" --person %s=$(grep -o 'age1[a-z0-9]*' %[1]s.person)@%s", p[0], p[1])
	}
	d.at("alice").start(open).approvedBy(d.at("bob"), "nodectl approve ID")
	write := readPage(d.t, "tasks/escrow.md").find("dkek escrow /media/usb")
	d.each(write+"for file in /media/usb/*.escrow; do name=$(basename $file .escrow); mv $file ../${name%%-*}/; done", "a", "b")
}

// checkEscrow checks that the cluster knows the escrow, and that each person's file belongs to its DKEK.
func (r *repair) checkEscrow() {
	r.t.Helper()
	r.says(r.at("bob").run("nodectl cluster status"), "any 2 of alice, bob, carol")
	kcv := r.dkek().KCV
	for _, name := range []string{"alice", "bob", "carol"} {
		r.says(r.at(name).run(renamed(r.guide.find("dkek check"), "carol", name)), kcv)
	}
}

// cluster returns the nodes as a cluster that Alice uses.
func (d *deployment) cluster(machines []machine) *proctest.Cluster {
	d.t.Helper()
	alice := d.at("alice")
	p := &proctest.Cluster{T: d.t, Dir: d.t.TempDir()}
	alice.run("cp cluster.json " + p.Dir)
	d.must(os.WriteFile(p.Path("alice.pem"), alice.operatorKey(), 0o600))
	p.LoadKey()
	for _, m := range machines {
		p.Nodes = append(p.Nodes, m.node)
	}
	return p
}

// machine is a guest that gets its packages as docs/getting-started/install.md says.
type machine struct {
	*place
	install *page
}

// command returns the block of docs/getting-started/install.md with this text.
func (m machine) command(text string) string {
	return strings.ReplaceAll(m.install.find(text), "amd64", runtime.GOARCH)
}

// apt installs the package whose file begins with this name. The scripts must say all of said, and warn of nothing.
func (m machine) apt(name string, said ...string) {
	m.site.t.Helper()
	if output := m.says(m.command("apt install ./bin/packages/"+name), said...); strings.Contains(output, "keycustodian: ") {
		m.site.t.Errorf("the package warns at %s:\n%s", m.name, output)
	}
}

// says runs commands whose output must have all these texts.
func (m machine) says(commands string, texts ...string) string {
	m.site.t.Helper()
	output := m.run(commands)
	for _, text := range texts {
		if !strings.Contains(output, text) {
			m.site.t.Errorf("%s at %s does not say %q:\n%s", commands, m.name, text, output)
		}
	}
	return output
}

// show returns a property of each unit.
func (m machine) show(property, units string) []string {
	m.site.t.Helper()
	out, err := m.guest.command(append([]string{"systemctl", "show", "--value", "--property", property}, strings.Fields(units)...)...).Output()
	m.site.must(err)
	return strings.Fields(string(out))
}

// expect checks the state of all units.
func (m machine) expect(active, enabled string) {
	m.site.t.Helper()
	for property, want := range map[string]string{"ActiveState": active, "UnitFileState": enabled} {
		if got := m.show(property, allUnits); !slices.Equal(got, []string{want, want, want}) {
			m.site.t.Fatalf("%s at %s are %s, want %s", allUnits, m.name, got, want)
		}
	}
}

// works checks that node and agent are enabled, run the program that is installed, and use keys.
func (m machine) works() {
	m.site.t.Helper()
	m.expect("active", "enabled")
	m.run("for pid in $(systemctl show -P MainPID " + nodeUnit + " " + agentUnit + "); do test /proc/$pid/exe -ef $(command -v nodectl); done")
	m.node.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
	m.agentSigns()
}

// agentSigns has the agent make a signature, by its socket for Vault's clients.
func (m machine) agentSigns() {
	m.site.t.Helper()
	m.post("vault", nil, "/v1/app/sign/www", "application/json", `{"input": "AA=="}`)
}

// post sends a request that must succeed to a socket of the agent, and returns the answer.
func (m machine) post(socket string, protocols *http.Protocols, path, kind, request string) string {
	m.site.t.Helper()
	dial := func(context.Context, string, string) (net.Conn, error) {
		return net.Dial("unix", m.guest.path("/run/keycustodian-agent/"+socket))
	}
	c := http.Client{Transport: &http.Transport{DialContext: dial, Protocols: protocols}, Timeout: proctest.SettleTime}
	defer c.CloseIdleConnections()
	answer, err := c.Post("http://localhost"+path, kind, strings.NewReader(request))
	m.site.must(err)
	defer answer.Body.Close()
	body, err := io.ReadAll(answer.Body)
	if err != nil || answer.StatusCode != http.StatusOK {
		m.site.t.Fatalf("the agent at %s answers %s: %s, %v", m.name, answer.Status, body, err)
	}
	return string(body)
}

// dropIn does what systemctl edit does.
func (m machine) dropIn(unit, settings string) {
	m.site.t.Helper()
	folder := "/etc/systemd/system/" + unit + ".d"
	m.run(fmt.Sprintf("mkdir -p %s\ncat > %[1]s/override.conf <<'END'\n%sEND\nsystemctl daemon-reload", folder, settings))
}

// withoutTPM prepares for the seal secret on another disk. The substitutions of a guest put it there.
func (m machine) withoutTPM() {
	m.site.t.Helper()
	m.dropIn(nodeUnit, renamed(readPage(m.site.t, "tasks/seal-secret.md").find("RequiresMountsFor"), "a", m.name))
}

// scheduleBackups does what docs/tasks/backups.md says, with a short period.
func (m machine) scheduleBackups() {
	m.site.t.Helper()
	m.run(`install -d -o keycustodian -m 700 /var/backups/keycustodian
printf '[Service]\nReadWritePaths=/var/backups/keycustodian\n' > /etc/systemd/system/keycustodian.service.d/backups.conf
printf 'backup-dir: /var/backups/keycustodian\nbackup-every: 5s\n' >> /etc/keycustodian/config.yaml
systemctl daemon-reload; systemctl restart keycustodian`)
	m.node.AwaitHealth(func(h api.Health) bool { return h.Ready && h.Quorum })
}

// writesBackup waits until the backup folder has a file, and has Alice verify the newest one.
func (m machine) writesBackup() {
	m.site.t.Helper()
	m.repeat("ls "+backupFiles, `(?m)\.backup$`)
	m.run("cp $(ls " + backupFiles + " | tail -n 1) ../alice/scheduled.backup")
	m.site.at("alice").run("nodectl cluster backup inspect scheduled.backup")
}

// addAgentClient adds the client of docs/integration/agent.md, with the key app/www.
func (d *deployment) addAgentClient() {
	d.t.Helper()
	alice := d.at("alice")
	alice.run(readPage(d.t, "integration/agent.md").find("client add"))
	alice.run("NODECTL_KEY=app.pem nodectl key create app/www --type ecdsa-p256")
}

func (m machine) startAgent() {
	m.site.t.Helper()
	m.site.at("alice").carry(m.place, "app.pem", "cluster.json")
	m.run(readPage(m.site.t, "integration/agent.md").find("systemctl enable"))
	m.works()
}
