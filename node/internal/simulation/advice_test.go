package simulation_test

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cluster/missing"
	"github.com/keycustodian/keycustodian/internal/dev/testtier"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/keybackup"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A history alternates between changes and rebuilds, and pastes the commands that each one prints. It retains every
// backup, as the fetcher does after a repair. It reads the cluster's state, and does not maintain the world's model.
type history struct {
	*world
	dir     string             // has the backups
	callers []dkek.Fingerprint // everybody who ever had access
	created int                // the number of keys and clients so far
	leftOut []string           // the keys that a rebuild has left out
	pasted  map[string]int     // how often each kind of command has run
}

// The flags -seed, -for and -from select other histories.
func TestPrintedCommandsObeyTheRules(t *testing.T) {
	testtier.Long(t)
	chosen, pasted := between(1, 5), map[string]int{}
	if *onlySeed != 0 || *duration != 0 {
		chosen = seeds
	}
	for seed := range chosen {
		seedGenerators(t, seed)
		synctest.Test(t, func(t *testing.T) {
			h := &history{world: newWorld(t, setup{version: fsm.CommandVersion}), dir: t.TempDir(), pasted: pasted}
			defer func() {
				h.end()
				if cause := recover(); cause != nil {
					t.Errorf("seed %d:\n%s\n%+v", seed, strings.Join(h.story, "\n"), cause)
				}
			}()
			h.rand = newStepRand(seed)
			h.run()
		})
	}
	t.Logf("the commands that ran: %v", pasted)
}

func (h *history) run() {
	h.start()
	for len(h.dkekCopies) == 0 {
		h.makeEscrow()
	}
	h.addUser()
	h.createKey()
	for range 3 {
		h.change(6)
		b := h.retainBackup()
		if !h.oneIn(4) { // otherwise the repair loses nothing, and all other evidence is older
			h.change(10)
		}
		last := h.retainBackup()
		h.check(h.rebuildFrom(b), b, last)
	}
}

// restDelay is long enough for the nodes to finish what they do by themselves after a change or a start.
const restDelay = 30 * time.Second

func (h *history) view() *fsm.View { return h.cluster.Leader().View() }

func (h *history) path(b *backup) string {
	return filepath.Join(h.dir, fmt.Sprint(b.number, ".backup"))
}

func (h *history) retainBackup() *backup {
	time.Sleep(restDelay)
	b := h.keepBackup(clustertest.Backup(h.t, h.cluster))
	must(os.WriteFile(h.path(b), b.file, 0o600))
	return b
}

func (h *history) rebuildFrom(b *backup) (commands []string) {
	r := h.runRebuildPlan(h.dkekCopies[0], b, func(from *operator.Rebuild) {
		from.Backup, from.WithoutKeys, from.WithoutClients = h.path(b), nil, nil
		if keys := keyNamesIn(b.state()); len(keys) > 1 && h.oneIn(2) {
			from.WithoutKeys = []string{pick(h.world, keys)}
		}
		if clients := clientNamesIn(b.state()); len(clients) > 1 && h.oneIn(2) {
			from.WithoutClients = []string{pick(h.world, clients)}
		}
		h.say("  instead it leaves out %v and %v", from.WithoutKeys, from.WithoutClients)
		h.leftOut = append(h.leftOut, from.WithoutKeys...)
	})
	h.repair()
	return r.commands
}

func keyNamesIn(v *fsm.View) (names []string) {
	for key := range v.Keys("", "") {
		if v.LiveVersions(key.ID) > 0 {
			names = append(names, key.Name)
		}
	}
	return names
}

func clientNamesIn(v *fsm.View) (names []string) {
	for c := range v.Clients() {
		names = append(names, c.Name)
	}
	slices.Sort(names)
	return names
}

// send sends an operator's request, and lets the operators approve any ceremony that it opens.
func (h *history) send(route string, request any) error {
	c, opened := caller{h.cluster.Operators[0], h.running()[0]}, api.Ceremony{}
	var response any
	if route == api.KeySet || route == api.KeyRuleSet || route == api.OperatorGovern {
		response = &opened
	}
	if refusal := h.ask(c, route, request, response, api.Codes()...); refusal != nil {
		return refusal
	}
	defer time.Sleep(time.Second)
	if response == nil {
		return nil
	}
	for _, p := range h.cluster.Operators { // those who need not approve are refused
		h.once(caller{p, c.at}, [16]byte{}, api.CeremonyApprove, sign(p, fsm.DomainApproval, opened), new(api.Ceremony))
	}
	if result := h.ceremony(opened.ID); result.State != api.CeremonyDone {
		h.once(c, [16]byte{}, api.CeremonyDeny, sign(c.person, fsm.DomainDeny, opened), nil)
		return fmt.Errorf("the ceremony is %s", result.State)
	}
	return nil
}

// try is like send, for a change that the cluster may refuse.
func (h *history) try(route string, request any) error {
	h.say("%s %+v", route, request)
	err := h.send(route, request)
	if err != nil {
		h.say("  %v", err)
	}
	return err
}

func (h *history) createKey() {
	h.created++
	h.try(api.KeyCreate, api.KeyCreateRequest{Name: fmt.Sprint("key-", h.created), Type: string(hsm.ECDSAP256)})
}

func (h *history) addUser() {
	h.created++
	name := fmt.Sprint("user-", h.created)
	h.try(api.ClientAdd, api.ClientAddRequest{
		Name: name, Fingerprint: nodetest.NewOperator(name).Public().Fingerprint().String(),
		Role: api.User, Prefixes: []string{""}, Verbs: []api.Verb{api.VerbSign, api.VerbVerify},
	})
}

// change makes random changes, which grant access as well as take it away.
func (h *history) change(count int) {
	for range count {
		if len(clientNamesIn(h.view())) < 3 {
			h.addUser()
		}
		view := h.view()
		name, clients := pick(h.world, keyNamesIn(view)), shuffled(h.world, clientNamesIn(view))
		key, _ := view.Key(name)
		version := fmt.Sprintf("%s@%d", name, 1+h.rand.Uint64N(key.Newest))
		switch h.rand.IntN(15) {
		case 0:
			h.createKey()
		case 1, 2:
			h.say("%s is rotated", name)
			_ = h.callWithApprovals(h.ctx(), api.KeyRotate, api.KeyRequest{Key: name}, nil) // it may be refused
		case 3:
			h.try(api.KeyDisable, api.KeyRequest{Key: version})
		case 4:
			h.try(api.KeyEnable, api.KeyRequest{Key: name})
		case 5:
			h.try(api.KeyDelete, api.KeyDeleteRequest{Key: version})
		case 6, 7, 8:
			h.try(api.KeySet, api.KeySetRequest{Key: name, Clients: h.fingerprintsOf(clients[:1+h.rand.IntN(2)])})
		case 9:
			h.try(api.KeySet, api.KeySetRequest{Key: name, AnyClient: true})
		case 10:
			h.try(api.ClientRemove, api.ClientRemoveRequest{Client: clients[0]})
		case 11:
			verbs := []api.Verb{api.VerbVerify, api.VerbSign}
			h.try(api.ClientSet, api.ClientSetRequest{Client: clients[0], Verbs: verbs[:1+h.rand.IntN(2)]})
		case 12, 13:
			request := api.KeyRuleRequest{Key: name, Approvals: h.rand.IntN(3)}
			if request.Approvals > 0 {
				request.Approvers = names(shuffled(h.world, h.cluster.Operators)[:3])
			}
			h.try(api.KeyRuleSet, request)
		case 14:
			h.replaceGuest()
		}
	}
}

// replaceGuest adds an operator who takes no part in the history, and removes any previous one.
func (h *history) replaceGuest() {
	guest := nodetest.NewOperator(fmt.Sprint("guest-", h.rand.Uint32()))
	request := h.removalOf(func(name string) bool { return strings.HasPrefix(name, "guest-") })
	request.Add = []api.OperatorKey{{Name: guest.Name, Public: guest.Public().Public}}
	h.try(api.OperatorGovern, request)
}

// fingerprintsOf resolves the names of clients as nodectl does. The clients must exist.
func (h *history) fingerprintsOf(names []string) (fingerprints []string) {
	for c := range h.view().Clients() {
		if slices.Contains(names, c.Name) {
			fingerprints = append(fingerprints, c.Fingerprint.String())
		}
	}
	adviceIsSafe.require(len(fingerprints) == len(names), "not all of %v are clients", names)
	return fingerprints
}

// paste runs a printed command through the API, as nodectl would. Only the commands that protect are known.
func (h *history) paste(command string) error {
	words, flags := []string{}, map[string][]string{}
	for fields := strings.Fields(strings.ReplaceAll(command, "'", ""))[1:]; len(fields) > 0; fields = fields[1:] {
		if !strings.HasPrefix(fields[0], "--") {
			words = append(words, fields[0])
		} else {
			flags[fields[0]] = append(flags[fields[0]], strings.Split(fields[1], ",")...)
			fields = fields[1:]
		}
	}
	kind, subject := words[0]+" "+words[1], words[len(words)-1]
	h.pasted[kind]++
	switch kind {
	case "client remove":
		return h.send(api.ClientRemove, api.ClientRemoveRequest{Client: subject})
	case "client set":
		request := api.ClientSetRequest{Client: subject}
		for _, verb := range flags["--remove-verbs"] {
			request.RemoveVerbs = append(request.RemoveVerbs, api.Verb(verb))
		}
		return h.send(api.ClientSet, request)
	case "operator remove":
		return h.send(api.OperatorGovern, h.removalOf(func(name string) bool { return name == subject }))
	case "key disable":
		return h.send(api.KeyDisable, api.KeyRequest{Key: subject})
	case "key set":
		return h.send(api.KeySet, api.KeySetRequest{Key: subject, Clients: h.fingerprintsOf(flags["--client"])})
	case "key rule":
		request := api.KeyRuleRequest{Key: subject, Approvers: flags["--approvers"]}
		fmt.Sscan(flags["--approvals"][0], &request.Approvals)
		return h.send(api.KeyRuleSet, request)
	case "key import-backup":
		file, err := keybackup.Open(bytes.NewReader(readFile(words[2])), keybackup.Options{Names: words[3:]})
		if err == nil {
			_, err = file.Import(h.ctx(), h.callWithApprovals)
		}
		return err
	}
	return fmt.Errorf("%q is not known to protect", kind)
}

// callWithApprovals sends an operator's request, and repeats it after the operators have approved it, as nodectl does.
func (h *history) callWithApprovals(_ context.Context, route string, request, response any) error {
	c := caller{h.cluster.Operators[0], h.running()[0]}
	refusal := h.ask(c, route, request, response, api.Codes()...)
	if refusal != nil && refusal.Pending != nil {
		for _, p := range h.cluster.Operators {
			approval := sign(p, fsm.DomainApproval, h.ceremony(refusal.Pending.Ceremony))
			h.once(caller{p, c.at}, [16]byte{}, api.CeremonyApprove, approval, new(api.Ceremony))
		}
		refusal = h.ask(c, route, request, response, api.Codes()...)
	}
	if refusal != nil {
		return refusal
	}
	return nil
}

// removalOf returns the request that removes the operators with matching names. The API requires fingerprints.
func (h *history) removalOf(matches func(name string) bool) api.GovernRequest {
	cluster, _ := h.view().Cluster()
	request := api.GovernRequest{Number: cluster.Operators.Number, Stolen: true}
	for _, o := range cluster.Operators.Operators {
		if matches(o.Name) {
			request.Remove = append(request.Remove, o.Fingerprint().String())
		}
	}
	return request
}

// access returns whether each caller may sign with each live version of a state.
func (h *history) access(view *fsm.View) map[string]bool {
	all := map[string]bool{}
	for key := range view.Keys("", "") {
		for v := range view.Versions(key.ID) {
			for _, caller := range those(h.callers, func(dkek.Fingerprint) bool { return v.State.Live() }) {
				use := fmt.Sprintf("%s@%d (%x) by %.8s", key.Name, v.N, v.Material.Public[len(v.Material.Public)-4:], caller)
				all[use] = v.State == fsm.Enabled && view.MayUse(caller, fsm.Sign, key) == nil
			}
		}
	}
	return all
}

// check pastes the commands of a repair that has adopted b, and checks the three rules. last is the last state before.
func (h *history) check(commands []string, b, last *backup) {
	time.Sleep(restDelay)
	before := h.view()
	for _, view := range []*fsm.View{b.state(), last.state()} {
		for c := range view.Clients() {
			h.callers = append(h.callers, c.Fingerprint)
		}
	}
	for _, command := range commands {
		h.say("  %s", command)
		addsVersion := strings.Contains(command, " import-backup ")
		adviceIsSafe.require(b.content.Index < last.content.Index || addsVersion, "no evidence is later than %v", b)
		err := h.paste(command)
		adviceIsSafe.require(err == nil, "the command fails: %v", err)
	}
	after := h.view()

	had, has, hadLast := h.access(before), h.access(after), h.access(last.state())
	for _, use := range slices.Sorted(maps.Keys(has)) {
		allowed, existed := had[use]
		adviceIsSafe.require(!has[use] || allowed || !existed, "the commands allow the use of %s", use)
		allowed, existed = hadLast[use]
		adviceIsSafe.require(!has[use] || allowed || !existed, "the use of %s is allowed again", use)
	}
	for key := range before.Keys("", "") {
		for v := range before.Versions(key.ID) {
			now, _ := after.Version(key.ID, v.N)
			adviceIsSafe.require(v.State.Deleted() || !now.State.Deleted(), "%s@%d is %v", key.Name, v.N, now.State)
		}
	}
	for was := range before.NewestRules() {
		is := after.Rule(was.Name).Rule
		isAdded := func(o fsm.Operator) bool {
			return !slices.ContainsFunc(was.Rule.Named(), func(a fsm.Operator) bool { return bytes.Equal(a.Public, o.Public) })
		}
		isWeaker := is.Approvals < was.Rule.Approvals || slices.ContainsFunc(is.Named(), isAdded)
		adviceIsSafe.require(!was.RequiresApproval() || !isWeaker, "the rule of %s was %v, and is %v", was.Name, was.Rule, is)
	}
	for _, name := range h.leftOut {
		adviceIsSafe.require(!slices.Contains(keyNamesIn(after), name), "%s was left out, and has returned", name)
	}
	state := missing.StateOf("the cluster", after)
	again := missing.Find(h.ctx(), state, missing.Evidence{BackupDirs: []string{h.dir}})
	adviceIsSafe.require(again.Commands() == nil, "the comparison still prints %q", again.Commands())
}
