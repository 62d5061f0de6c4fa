package applycmd

import (
	"context"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/keycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// These keywords can be written in place of a value.
const (
	none          = "none"
	anyClient     = "any"
	defaultLength = "default"
)

// Load reads and parses the file at path, or stdin if path is "-". Relative paths of public keys are resolved against
// the file's directory.
func Load(ctx context.Context, a *cli.App, path string) (*File, error) {
	content, err := a.ReadInput(ctx, path, MaxBytes, "split the file into several files, and apply each")
	if err != nil {
		return nil, err
	}
	f, err := Parse(content, func(name string) ([]byte, error) {
		if !filepath.IsAbs(name) {
			name = filepath.Join(filepath.Dir(path), name)
		}
		public, err := usage.ReadFile(ctx, name, cli.MaxKeyFile, cli.PublicKeyHint)
		return public, secret.RedactPathError(err, secret.RedactKeyPath)
	})
	if err != nil {
		return nil, cli.WithHint("correct the file; docs/tasks/apply.md describes it", fmt.Errorf("%s: %w", path, err))
	}
	return f, nil
}

// reader holds the state of Parse, mainly the roles and clients that later entries can refer to.
//
// The read functions return no errors. Each receives a [value], a node of the syntax tree. Its methods, such as require
// and check, record the file's first error, which Parse returns at the end.
type reader struct {
	readFile          func(path string) ([]byte, error)
	roles             map[string]Client
	fingerprintByName map[string]string // maps a client's name to its fingerprint
	nameByFingerprint map[string]string // maps a client's fingerprint to its name
	issuerKeyWarnings []string          // a warning for each JWT issuer key that was skipped
}

// Parse parses and validates the content of a file. It calls readFile for each public key that is specified by path.
func Parse(content []byte, readFile func(path string) ([]byte, error)) (*File, error) {
	tree, err := parseTree(content)
	if err != nil {
		return nil, explainNoBreakSpaces(content, err)
	}
	var firstErr error // set through root and the values derived from it
	root := value{Place: Place{Line: tree.Line}, node: tree, err: &firstErr}
	checkNotTruncated(root)

	var f File
	r := reader{
		readFile: readFile, roles: map[string]Client{},
		fingerprintByName: map[string]string{}, nameByFingerprint: map[string]string{},
	}
	var clients, keys value // read last: clients refer to roles, and keys to clients
	root.readObject(fieldReaders{
		"$schema": func(v value) { v.text() }, // only editors use the value
		"policy":  func(v value) { f.Policy = readPolicy(v) },
		"roles":   func(v value) { readEntries(v, fsm.MaxClients, r.readRole) },
		"clients": func(v value) { clients = v },
		"keys":    func(v value) { keys = v },
		"rules":   func(v value) { f.Rules = readEntries(v, fsm.MaxRuleChanges, readRule) },
		"version": func(v value) { v.require(v.is("1"), "this nodectl supports only version 1 of the file format") },
	}, "version") // the required field
	if clients.node != nil {
		f.Clients = readEntries(clients, fsm.MaxClients, r.readClient)
	}
	if keys.node != nil {
		f.Keys = readEntries(keys, fsm.MaxKeys, r.readKey)
	}
	if firstErr != nil {
		return nil, explainNoBreakSpaces(content, firstErr)
	}
	f.issuerKeyWarnings = r.issuerKeyWarnings
	return &f, nil
}

// checkNotTruncated records an error if the file may be truncated. A truncated YAML file is often still valid, but
// could grant more access through a shortened key prefix or a missing limit. A file must therefore end with a closing
// brace, as JSON does, or with the field "version", which remains last even if a program sorts the fields.
func checkNotTruncated(root value) {
	if !root.requireKind(yaml.MappingNode, "sections such as clients and keys") {
		return
	}
	if root.node.Style&yaml.FlowStyle != 0 {
		return // the parser has found the closing brace
	}
	// Report the error at the line of the file's last value.
	for n := root.node; len(n.Content) > 0; {
		n = n.Content[len(n.Content)-1]
		root.Line = max(root.Line, n.Line)
	}
	lastField := root.node.Content[len(root.node.Content)-2] // Content alternates between names and values
	root.require(lastField.Value == "version", `the file may be truncated: its last line must be "version: 1"`)
}

func readPolicy(v value) (p Policy) {
	legacyType := func(v value) string {
		v.require(hsm.KeyType(v.text()).Legacy(), "%.40q is not a legacy key type", v.text())
		return v.text()
	}
	v.readObject(fieldReaders{
		"approvals":     func(v value) { p.Approvals = new(v.number(1, fsm.MaxOperators)) },
		"copies":        func(v value) { p.Copies = new(v.number(1, fsm.MaxVoters)) },
		"threshold":     func(v value) { p.Threshold = new(v.number(0, dkek.MaxHolders)) },
		"stale-for":     func(v value) { p.StaleForSeconds = new(v.seconds(0, fsm.MaxStaleFor)) },
		"delete-after":  func(v value) { p.DeleteAfterSeconds = new(v.retention(time.Second, fsm.MaxDeleteWait)) },
		"legacy":        func(v value) { p.Legacy = v.list(0, len(hsm.KeyTypes()), legacyType) },
		"dual-control":  func(v value) { p.DualControl = new(v.boolean()) },
		"require-audit": func(v value) { p.RequireAudit = new(v.boolean()) },
	})
	p.Place = v.Place
	return p
}

func (r *reader) readKey(v value) (k Key) {
	v.checkFSMError(fsm.ValidateKeyName(v.name))
	readers := fieldReaders{
		"type":         func(v value) { k.Type = v.text() },
		"usage":        func(v value) { k.Usage = readVerbs(v) },
		"legacy":       func(v value) { k.Legacy = new(v.boolean()) },
		"labels":       func(v value) { k.Labels = readLabels(v) },
		"clients":      func(v value) { k.Clients = r.readKeyClients(v) },
		"rotate-every": func(v value) { k.RotateEverySeconds = new(readSchedule(v)) },
	}
	maps.Copy(readers, keyOptionReaders(&k.KeyOptionsEdit))
	v.readObject(readers, "type")

	keyType, err := hsm.ParseKeyType(k.Type)
	v.at("type").check(err)
	usable := fsm.SupportedVerbs(keyType)
	for _, verb := range k.Usage {
		v.at("usage").require(slices.Contains(usable.Names(), string(verb)), "%s keys support only %s", k.Type, usable)
	}
	k.Place, k.Name = v.Place, v.name
	return k
}

// readSchedule returns a key's rotation interval in seconds, or 0 for "none".
func readSchedule(v value) int64 {
	if v.is(none) {
		return 0
	}
	return v.seconds(fsm.MinRotationInterval, fsm.MaxRotationInterval)
}

// readVerbs reads a list of verbs, or "all", and returns the verbs in the order of [api.Verbs].
func readVerbs(v value) []api.Verb {
	if v.is("all") {
		return api.Verbs()
	}
	given, err := cli.ParseVerbs(v.list(1, len(api.Verbs()), value.text))
	v.check(err)
	return slices.DeleteFunc(api.Verbs(), func(verb api.Verb) bool { return !slices.Contains(given, verb) })
}

func readLabels(v value) map[string]string {
	labels := map[string]string{}
	for _, label := range v.entries() {
		labels[label.name] = label.text()
		reason := keycmd.InvalidLabelReason(label.name, label.text())
		label.require(reason == "", "%s", reason)
		label.require(label.name != "", "a label name cannot be empty")
	}
	v.require(len(labels) <= fsm.MaxLabels, "a key cannot have more than %d labels", fsm.MaxLabels)
	return labels
}

// readKeyClients returns the fingerprints of the clients that a key is restricted to. It resolves names only within
// the file, because a node could return the wrong fingerprint for a name.
func (r *reader) readKeyClients(v value) []string {
	if v.is(anyClient) {
		return []string{}
	}
	v.require(len(v.node.Content) > 0, "must be a list of one or more clients, or the word %s", anyClient)
	return v.list(1, fsm.MaxKeyClients, func(v value) string {
		if fingerprint, ok := r.fingerprintByName[v.text()]; ok {
			return fingerprint
		}
		isClientName := fsm.ValidateClientName(fsm.RoleUser, v.text()) == nil
		v.require(!isClientName, "client %s is not defined in this file: add it, or specify its fingerprint", v.text())
		return readFingerprint(v, v.text())
	})
}

func readFingerprint(v value, text string) string {
	fingerprint, err := client.ParseFingerprint(text)
	v.require(!strings.HasPrefix(text, api.ClientTokenPrefix),
		"this is a secret token, not a fingerprint, and must not be in this file: "+
			"generate a new token with nodectl client new --token and use its fingerprint")
	v.require(err == nil, "expected a fingerprint of 64 hexadecimal digits")
	return fingerprint.String()
}

const tooFewApprovers = "%d approvals require at least as many approvers, but the rule lists %d"

// readRule reads a key's approval rule. For "none", it returns a rule without approvals, which removes the key's rule.
func readRule(v value) (rule Rule) {
	v.checkFSMError(fsm.ValidateKeyName(v.name))
	if !v.is(none) {
		v.readObject(fieldReaders{
			"approvals":     func(v value) { rule.Approvals = v.number(1, fsm.MaxOperators) },
			"approvers":     func(v value) { rule.Approvers = readApprovers(v) },
			"exclude-asker": func(v value) { rule.ExcludesAsker, rule.IncludesAsker = v.boolean(), !v.boolean() },
		})
		rule.OmitsApprovals = rule.Approvals == 0
	}
	v.at("approvals").require(rule.Approvers == nil || rule.Approvals <= len(rule.Approvers),
		tooFewApprovers, rule.Approvals, len(rule.Approvers))
	rule.Place, rule.Key = v.Place, v.name
	return rule
}

// readApprovers reads a list whose items have the form NAME or NAME=FINGERPRINT.
func readApprovers(v value) (approvers []Approver) {
	fingerprints := map[string]string{}
	names := v.list(1, fsm.MaxOperators, func(v value) string {
		name, fingerprint, hasFingerprint := strings.Cut(v.text(), "=")
		v.checkFSMError(fsm.ValidateName(name))
		if hasFingerprint {
			fingerprints[name] = readFingerprint(v, fingerprint)
		}
		return name
	})
	for _, name := range names {
		approvers = append(approvers, Approver{name, fingerprints[name]})
	}
	return approvers
}
