package e2e

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// exampleNetwork is the start of the addresses at which the pages run sealedkv, whose ports are fixed.
const exampleNetwork = "127.0.0."

// serverShell runs the first block of the example, and then each line that is typed. The servers are its children, and
// are killed when it exits, even if the test has crashed.
const serverShell = `go() { :; }
trap exit HUP INT
trap 'kill -9 $(cat ?.pid)' EXIT
%s
echo ready
while read -r line; do eval "$line"; echo ready; done`

// exampleDatabase is the three servers of sealedkv, in the directory D of one place.
type exampleDatabase struct {
	*place
	network string // replaces exampleNetwork
	shell   *job
	typed   int // the number of lines that were sent to shell
}

// startExampleDatabase runs the first block of the example, and waits for the servers.
func startExampleDatabase(t *testing.T, commands string) *exampleDatabase {
	t.Helper()
	proctest.Program(t, "sealedkv") // in the same directory as nodectl, and so in PATH
	s := newSite(t)
	s.narrow = true
	d := &exampleDatabase{place: s.at("servers"), network: reserveNetwork(t)}
	d.shell = d.start(fmt.Sprintf(serverShell, d.localise(commands))).await(regexp.MustCompile(`(?m)^ready\n`))
	d.run(regexp.MustCompile(`(?m)^export .*`).FindString(commands) + "\ncd D")
	d.awaitServers()
	return d
}

// reserveNetwork returns the start of loopback addresses that no other test uses until this one ends.
func reserveNetwork(t *testing.T) string {
	t.Helper()
	for i := 1; i <= 9; i++ {
		network := fmt.Sprintf("127.0.%d.", i)
		if lock, err := net.Listen("tcp", network+"9:7200"); err == nil {
			t.Cleanup(func() { lock.Close() })
			return network
		}
	}
	t.Fatal("no free loopback network")
	return ""
}

// localise moves commands to the test's network.
func (d *exampleDatabase) localise(commands string) string {
	return strings.ReplaceAll(commands, exampleNetwork, d.network)
}

// exec runs commands that start or stop no server, and returns their output.
func (d *exampleDatabase) exec(commands string) string {
	d.site.t.Helper()
	return d.run(d.localise(commands))
}

// restart runs commands in the servers' shell, and waits until all servers run again.
func (d *exampleDatabase) restart(commands string) {
	d.site.t.Helper()
	for line := range strings.Lines(commands) {
		fmt.Fprint(d.shell.keyboard, line)
		d.typed++
		d.shell.await(regexp.MustCompile(fmt.Sprintf(`(?ms)(^ready\n.*){%d}`, d.typed+1)))
	}
	d.awaitServers()
}

// awaitServers waits until each server serves its API, which it starts after its node.
func (d *exampleDatabase) awaitServers() {
	d.site.t.Helper()
	d.repeat(d.localise("for i in 1 2 3; do curl -sS http://127.0.0.$i:7200/; done; echo serving"), `serving`)
}

// readValue runs commands that must print the example's value. curl reports its retries before that.
func (d *exampleDatabase) readValue(commands string) string {
	d.site.t.Helper()
	output := d.exec(commands)
	if !strings.HasSuffix(output, "hello") {
		d.site.t.Fatalf("the value is not hello: %s", output)
	}
	return output[strings.LastIndex(output, "\n")+1:]
}

// readExampleHelp returns the blocks of commands with which the help of sealedkv ends.
func readExampleHelp(t *testing.T) *page {
	t.Helper()
	help, _ := exec.Command(proctest.Program(t, "sealedkv"), "--help").CombinedOutput() // the blocks are checked instead
	_, steps, _ := strings.Cut(string(help), "To try it")
	p := &page{t: t, name: "sealedkv --help"}
	for paragraph := range strings.SplitSeq(steps, "\n\n") {
		if strings.HasPrefix(paragraph, "  ") && !strings.HasPrefix(paragraph, "  -") { // not the flags
			p.blocks = append(p.blocks, &block{commands: strings.ReplaceAll(paragraph[2:], "\n  ", "\n") + "\n"})
		}
	}
	return p
}

// Each server is replaced in turn, so that in the end none has a disk or device from the time of the value.
func TestTheExampleRunsAsPrinted(t *testing.T) {
	testtier.Programs(t, "curl")
	t.Parallel()
	guide, embedding := readExampleHelp(t), readPage(t, "integration/embedding.md")
	d := startExampleDatabase(t, guide.next("start a; start b; start c"))
	d.exec(guide.next("cluster setup"))
	d.exec(embedding.next("key create rows"))
	d.exec(guide.next("key create sealedkv"))
	d.exec(guide.next("-d hello"))

	lose, replace, read := guide.next("rm -r c"), guide.next("node replace c"), guide.next("values/greeting")
	d.restart(lose)
	d.exec(replace)
	d.readValue(read)
	for _, name := range []string{"a", "b"} {
		d.restart(renamed(lose, "c", name))
		d.exec(renamed(replace, "c", name))
		d.readValue(read)
	}
	guide.end()

	d.exec("nodectl key rotate rows")
	d.exec("nodectl key delete rows@1")
	embedding.end()
}

// isForHosts reports whether a block of docs/repair/restore.md is one that TestHostRepairsRunAsPrinted runs.
func isForHosts(b *block) bool { return strings.HasPrefix(b.heading, "If a host program") }

// One database is rolled back and then lost, and its nodes are restored each time, as docs/repair/restore.md describes.
func TestHostRepairsRunAsPrinted(t *testing.T) {
	testtier.Programs(t, "curl")
	t.Parallel()
	example, guide := readExampleHelp(t), readPage(t, "repair/restore.md")
	guide.blocks = slices.DeleteFunc(guide.blocks, func(b *block) bool { return !isForHosts(b) })
	guide.skipOutput("restore-review") // TestRepairPages
	d := startExampleDatabase(t, example.find("start a; start b; start c"))
	alice, bob := d.site.at("alice"), d.site.at("bob")
	send := func(files string) { d.run(fmt.Sprintf("cp %s %s; cp %[1]s %[3]s", files, alice.home, bob.home)) }
	for _, p := range []*place{alice, bob} {
		p.run("export NODECTL_CLUSTER=cluster.json NODECTL_KEY=" + p.name + ".pem")
		p.run("nodectl person new " + p.name + " --no-passphrase")
		key, err := os.ReadFile(p.path(p.name + ".pem"))
		d.site.must(err)
		p.encryptCheaply(key)
		p.run("cp " + p.name + ".person " + d.path("D"))
	}
	d.run("unset NODECTL_CLUSTER NODECTL_KEY")
	prepare := guide.find("node prepare")
	d.run(prepare)
	send("codes alice.person bob.person")
	const setUp = "nodectl cluster setup $(cat codes) alice.person bob.person"
	alicesSetup := alice.start(setUp)
	bob.run(setUp)
	alicesSetup.wait()

	// The only backup that nodectl has written is older than the key. The client is removed after the host's backup.
	alice.run(example.find("key create sealedkv"))
	d.exec(example.find("-d hello"))
	alice.start("nodectl client new --out app.pem\n"+
		"nodectl client add --name app --public app.pem.pub --prefix app/ --verbs sign --wait").
		approvedBy(bob, "nodectl approve ID")
	const backUp = "curl -fsSL --retry 5 -o database.bak http://127.0.0.1:7200/backup"
	d.exec(backUp)
	alice.run("nodectl client remove app")
	const findClient = "nodectl --addr unix:a/custodian/socket client list > clients; grep -q app clients || echo removed"
	d.repeat(findClient, `^removed`)

	wantOutput := func(output, want string) {
		t.Helper()
		if !strings.Contains(strings.Join(strings.Fields(output), " "), want) {
			t.Errorf("no %q in\n%s", want, output)
		}
	}
	d.exec(guide.next("-T database.bak"))
	const allNoticed = `(?s)on 3 of 3 nodes, until.*as\s+\w,\s+\w,\s+\w\s+noticed`
	alice.repeat("nodectl cluster diagnose", allNoticed)
	restoreWith := func(command string) (alicesOutput string) {
		alicesRestore := alice.start(command).await(awaitsApprover)
		bob.run(command)
		return alicesRestore.wait()
	}
	restoreWith(guide.next("nodectl cluster restore"))
	d.repeat(findClient, `^removed`)
	alice.run("nodectl key rotate sealedkv")
	alice.repeat("nodectl cluster status", `(?s)on 3 of 3 nodes\.\n.*newest backup +\S+ by [abc]\n`) // the nodes make their own

	d.exec(backUp)
	send("database.bak")
	d.restart("kill -9 $(cat ?.pid); wait; rm -r a b c ?.seal\nstart a; start b; start c\n")
	d.run(prepare)
	send("codes")
	extract := guide.next("backup extract")
	alice.run(extract)
	bob.run(extract)
	alice.run(fmt.Sprintf("mkdir backups; cp *.backup backups; cp -r backups %s", bob.home))
	wantOutput(restoreWith(guide.next("--trust")), "signed by nobody")
	d.exec(guide.next("/rows"))
	wantOutput(d.readValue("curl -fsSL --retry 5 http://127.0.0.1:7200/values/greeting"), "hello")
	alice.run("nodectl key rotate sealedkv")
	d.exec("curl -fsSL --retry 5 -X POST http://127.0.0.1:7200/rewrap")
}
