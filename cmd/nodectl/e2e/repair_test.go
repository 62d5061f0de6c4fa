package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/node/api"
)

// The cluster of docs/getting-started/deploy.md has one disaster after the other. Alice and Bob, each with their own key and
// cluster file, paste the commands of the repair pages. Afterwards the application signs under its first public key.
// TestDeployUnderSystemd replaces the dead and the stolen machine.
func TestRepairPages(t *testing.T) {
	t.Parallel()
	r := &repair{deployment: deploy(t)}
	restore := readPage(t, "repair/restore.md")
	for _, procedure := range []struct {
		page   *page
		follow func()
	}{
		{readPage(t, "repair/repair-device.md"), r.device},
		{restore, r.restoreWithoutLogs},
		{restore, r.restoreAllMachines},
		{readPage(t, "repair/repair-node.md"), r.diverged},
		{restore, r.restoreTwoMachines},
		{restore, r.restoreAsNewCluster},
	} {
		r.page = procedure.page
		procedure.follow()
		if r.page != restore {
			r.page.end()
		}
		r.allRetired()
		r.appSigns()
	}
	for _, text := range []string{
		"device enroll", "restore CODE-B", "sam.pem device retire", // TestOnePersonWithOneCard
		"node hold", "--base", // TestGoingBackPage
		"second.backup", // TestSecondClusterPage
	} {
		restore.find(text)
	}
	restore.blocks = slices.DeleteFunc(restore.blocks, isForHosts)
	restore.end()
}

// repair is a deployment whose operators follow a page.
type repair struct {
	*deployment
	page *page
}

// appSigns checks that the application still signs under its first public key.
func (r *repair) appSigns() {
	r.t.Helper()
	r.at("app").run(`nodectl key sign db/tables --in tables.txt --out again.sig
openssl dgst -sha256 -verify tables.pub -signature again.sig tables.txt`)
}

// replaceDevice gives b a blank device, and waits until the cluster knows it.
func (r *repair) replaceDevice() {
	r.at("b").run("systemctl stop keycustodian; rm /var/lib/keycustodian/device; systemctl start keycustodian")
	r.at("alice").repeat("nodectl cluster diagnose", `device\s+retire`)
}

func (r *repair) device() {
	r.replaceDevice()
	r.diagnose()
	r.page.next("--blank") // TestCardsAreReplacedAndRestored runs it
	r.paste(r.page.next("device replace") + "nodectl approve ID   # Bob\n")
	r.follow("device info")
	r.follow("device retire")
}

// diverged follows docs/repair/repair-node.md#if-a-node-has-diverged. No node diverges here. The file that it would
// write is replaced by a backup that restoreAllMachines has left out, which likewise has a key that the cluster is
// missing. TestADivergedNodeIsReplacedWithoutLosingItsKeys has a node that really diverges.
func (r *repair) diverged() {
	alice, b := r.at("alice"), r.at("b")
	for _, text := range []string{"node setup", "node replace", "approve ID", "device retire"} {
		r.page.next(text) // TestTheFirstTokenWorksAtAReplacedNode runs it
	}
	b.run("systemctl stop keycustodian")
	alice.repeat("nodectl cluster status", `Keys work on 2 of 3`)
	r.says(alice.run("cd later\n"+r.page.next("key import-backup")+"cd ..; rm -r later"), "imported 1 version")
	r.says(alice.run("nodectl key list"), "db/later", "db/tables")
	b.run("systemctl start keycustodian")
	r.awaitMember("b")
}

// threeNodesReady matches the status once each of three devices has reported that it holds both key versions.
const threeNodesReady = `(?s)Keys work on 3 of 3(.*ready +2 of 2){3}`

var (
	// addressed matches a command, with its continuation lines, and the comment that says who runs it.
	addressed = regexp.MustCompile(`((?:.*\\\n)*.*?) +# (?:on )?(.+)\n`)
	// carried matches the files that the pages tell people to take from one machine to another.
	carried = regexp.MustCompile(`\bplan\.json\b|\b\w+\.(?:token|sig|backup|escrow|key|person|pem\.pub)\b`)
)

// follow pastes the next block of the page, which must contain the text.
func (r *repair) follow(text string) string {
	r.t.Helper()
	return r.paste(r.page.next(text))
}

// paste runs each command of a block where its comment says, and returns all output. The next command
// begins when this one has ended, or waits for another person.
func (r *repair) paste(block string) (output string) {
	r.t.Helper()
	if rest := addressed.ReplaceAllString(block, ""); rest != "" {
		r.t.Fatalf("%s does not say who runs\n%s", r.page.name, rest)
	}
	var jobs []*job
	for _, found := range addressed.FindAllStringSubmatch(block, -1) {
		commands := map[string]string{strings.ToLower(found[2]): found[1]}
		if found[2] == "each node" {
			commands = map[string]string{"a": found[1], "b": renamed(found[1], "a", "b"), "c": renamed(found[1], "a", "c")}
		}
		for _, name := range slices.Sorted(maps.Keys(commands)) {
			j := r.begin(name, commands[name])
			j.until(func() bool { return approval.MatchString(j.output) || strings.Contains(j.commands, "--escrow") })
			if j.ended {
				j.wait()
			}
			shown := strings.ReplaceAll(j.output, "note: new member in the cluster file", "") // of a node that has just joined
			if strings.Contains(shown, "approve ceremony") && strings.Contains(strings.ToLower(shown), "cluster file") {
				r.t.Errorf("the second operator is warned although nothing is wrong: %v", j)
			}
			jobs = append(jobs, j)
		}
		if strings.HasPrefix(found[1], "systemctl start") {
			for name := range commands {
				r.awaitMember(name)
			}
		}
	}
	for _, j := range jobs {
		if !j.ended {
			j.wait()
		}
		output += j.output
	}
	return output
}

// awaitMember waits for what takes less time than a person needs to type the next command: a node that
// has started or joined has a quorum and a vote, and its device is known.
func (r *repair) awaitMember(name string) {
	r.t.Helper()
	socket := r.at(name).node.SocketClient()
	defer socket.Close()
	proctest.Eventually(r.t, name+" takes part", func(ctx context.Context) error {
		status, _, err := socket.Status(ctx)
		votes := slices.ContainsFunc(status.Members, func(m api.Member) bool { return m.Name == name && m.Suffrage == "voter" })
		known := slices.ContainsFunc(status.Devices, func(d api.Device) bool { return d.Name == name && d.Serial != "" })
		if err == nil && !(status.Quorum && votes && known) {
			err = fmt.Errorf("%+v", status)
		}
		return err
	})
}

// begin brings the files that a command names to its place, and starts it.
func (r *repair) begin(name, command string) *job {
	r.t.Helper()
	for _, file := range carried.FindAllString(command, -1) {
		found, err := filepath.Glob(filepath.Join(r.dir, "*", file))
		if r.must(err); len(found) > 0 && !slices.Contains(found, r.at(name).path(file)) {
			r.must(os.Link(found[0], r.at(name).path(file)))
		}
	}
	return r.at(name).start(command)
}

// refused runs a command that must fail for this reason.
func (r *repair) refused(name, command, why string) {
	r.t.Helper()
	if said, err := r.begin(name, command).result(); fmt.Sprint(err) != "exit status 1" || !strings.Contains(said, why) {
		r.t.Errorf("%s: %v, want %q:\n%s", command, err, why, said)
	}
}

func (r *repair) dkek() (d api.DKEK) {
	r.t.Helper()
	r.at("bob").run("nodectl dkek status -o json > dkek.json")
	content, err := os.ReadFile(r.at("bob").path("dkek.json"))
	r.must(err)
	r.must(json.Unmarshal(content, &d))
	return d
}

// diagnose runs the first command of docs/repair/repair.md until its output leads to the present page.
func (r *repair) diagnose() {
	r.t.Helper()
	commands := readPage(r.t, "repair/repair.md").next("cluster diagnose")
	proctest.Eventually(r.t, "the diagnosis leads to "+r.page.name, func(context.Context) error {
		said, _ := r.at("alice").start(commands).result()
		return r.leadsHere(said)
	})
}

// symptoms lists, for each repair page, the messages that report the problem which it repairs.
var symptoms = map[string][]string{
	"repair/repair-device.md": {"is gone", "does not hold the DKEK"},
	"repair/repair-node.md":   {"the node is down", "unreachable members"},
	"repair/repair-shares.md": {"can no longer reconstruct the DKEK"},
	"repair/restore.md":       {"docs/repair/restore.md", "nodectl cluster restore"},
}

// leadsHere checks that the output has one of the present page's symptoms.
func (r *repair) leadsHere(output string) error {
	for _, message := range symptoms[r.page.name] {
		if strings.Contains(strings.Join(strings.Fields(output), " "), message) {
			return nil
		}
	}
	return fmt.Errorf("no message of %q in\n%s", symptoms[r.page.name], output)
}
