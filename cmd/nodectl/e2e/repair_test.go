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
	for _, procedure := range []struct {
		page   string
		follow func()
	}{
		{"repair/repair-device.md", r.device},
		{"repair/repair-logs.md", r.logs},
		{"repair/repair-node.md", r.diverged},
		{"repair/repair-quorum.md", r.quorum},
		{"repair/repair-everything.md", r.everything},
	} {
		r.page = readPage(t, procedure.page)
		procedure.follow()
		r.page.end()
		r.allRetired()
		r.appSigns()
		r.at("alice").run("rm -f ../*/*.token ../*/*.sig ../*/plan*.json")
	}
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
	r.page.next("--blank") // TestCardsAreReplacedAndRebuilt runs it
	r.paste(r.page.next("device replace") + "nodectl approve ID   # Bob\n")
	r.follow("device info")
	r.follow("device retire")
}

func (r *repair) quorum() {
	alice, survivor := r.at("alice"), r.at("a")
	r.at("b").destroy()
	r.at("c").destroy()
	survivor.node.AwaitHealth(func(h api.Health) bool { return !h.Quorum })
	r.diagnose()

	r.narrow = true
	defer func() { r.narrow = false }()
	r.recoverAtA()
	r.awaitMember("a")
	survivor.node.AwaitHealth(func(h api.Health) bool { return h.Ready })
	r.appSigns()

	const setUp = "nodectl node setup --name b --listen 10.0.0.2:7400 --cluster cluster.json --seal-copy /media/usb"
	for _, name := range []string{"b", "c"} {
		machine := r.at(name)
		alice.carry(machine, "cluster.json")
		r.says(machine.run(renamed(renamed(setUp, "b", name), "10.0.0.2:7400", machine.node.Addr)), "cluster change --add")
	}
	r.changeWithSentShares(r.page.next("cluster change"), r.page.next("approve ID"))
	alice.carry(r.at("app"), "cluster.json")
	alice.repeat("nodectl cluster status", threeNodesReady)
	alice.run(r.page.next("device retire"))

	r.page.next("scp") // TestAKeyFromJustBeforeTheLossSurvivesARebuild runs this block and the next
	r.page.next("disable --now")
	r.page.next("second.backup") // TestSecondClusterPage runs it
}

// recoverAtA follows steps 2 to 4 of docs/repair/repair-quorum.md. The survivor's own backups stand in for the off-site
// ones.
func (r *repair) recoverAtA() {
	r.t.Helper()
	survivor := r.at("a")
	plan := strings.Replace(r.page.next("--lost"), "/root/backups", survivor.path("offsite"), 1)
	planned := survivor.run("cp -r /var/backups/keycustodian offsite\n" + plan)
	r.says(planned, "a remains a member", "b is lost", "c is lost", "only 1 of the holders of DKEK shares")
	sign := r.page.next("approve plan.json")
	r.says(r.begin("alice", sign).wait(), "b, c will be permanently removed")
	r.begin("bob", renamed(sign, "alice", "bob")).wait()
	r.says(r.begin("a", r.page.next("--signature")).wait(), "executed the recovery plan")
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
	"repair/repair-quorum.md": {"no quorum", "voters are active"},
	"repair/repair-logs.md":   {"nodectl cluster restore"},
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
