package applycmd

import (
	"cmp"
	"fmt"
	"maps"
	"reflect"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keylabel"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// diff computes the changes that make a cluster match a file. It validates only the entries that differ, so an export
// of the cluster's current state is always accepted.
//
// Entries depend on each other: a rule names its approvers, and a key can be restricted to a list of clients. Removing
// a client could thus leave a rule that nobody can satisfy, or a key that nobody can use. To detect this in advance,
// diff indexes the state both before and after the changes. In its methods, want is the file's entry and old is the
// cluster's. A fingerprint is the hash that identifies the credential of a client, an operator or a member.
type diff struct {
	file    *File
	cluster *Cluster
	status  api.Status
	caller  string // the fingerprint of the caller's key, if the session has one
	prune   bool   // remove the clients that the file omits

	// These fields hold the results.
	changes                       []operator.Change
	unlistedClients, unlistedKeys []string // names that stay in the cluster although the file omits them
	toImport                      []string // new keys that are skipped so that they can still be imported
	mayBlockImport                bool     // a new key might take the name of a key that awaits its import
	foreignTokens                 []string // clients that are skipped because their tokens belong to another cluster
	maybeForeignTokens            []string // clients that are added although their tokens may belong to another cluster

	// These fields describe the cluster as it will be after the changes.
	policy          api.Policy
	approvals       int                   // the number of operators who must approve a ceremony
	clients         map[string]api.Client // indexed by name
	roles           map[string]api.Who    // indexed by fingerprint; members count as operators
	tokensAndLogins map[string]api.Client // token and login clients, indexed by fingerprint

	oldClients map[string]api.Client  // the current clients, indexed both by name and by fingerprint
	oldKeys    map[string]api.Key     // the current keys; compareKeys removes those that the file lists
	oldRules   map[string]api.KeyRule // the current rules, indexed by key name
	newRules   map[string]api.KeyRule // the new values of the rules that change
}

// hasOldClient reports whether a client with the given fingerprint exists before the changes.
func (d *diff) hasOldClient(fingerprint string) bool { return d.oldClients[fingerprint].Name != "" }

// compute fills in d.changes, or returns an error for the first entry that cannot be applied. The order of its steps
// matters: rules are validated against the new clients, and keys against the new policy, clients and rules.
func (d *diff) compute() error {
	d.oldKeys = indexBy(d.cluster.Keys, func(k api.Key) string { return k.Name })
	d.oldRules = indexBy(d.cluster.Rules, func(r api.KeyRule) string { return r.Key })
	for _, compare := range []func() error{d.comparePolicy, d.compareClients, d.compareRules, d.compareKeys} {
		if err := compare(); err != nil {
			return err
		}
	}
	return nil
}

func indexBy[T any](list []T, name func(T) string) map[string]T {
	byName := make(map[string]T, len(list))
	for _, item := range list {
		byName[name(item)] = item
	}
	return byName
}

// valueOr returns *value, or fallback if value is nil, as it is for a field that the file omits.
func valueOr[T any](value *T, fallback T) T { return *cmp.Or(value, &fallback) }

// comparePolicy sets d.policy, and adds a change if the policy or the number of required operator approvals differs.
func (d *diff) comparePolicy() error {
	want, old, operators := d.file.Policy, d.cluster.Policy, d.cluster.Operators
	d.policy = api.Policy{
		Copies: valueOr(want.Copies, old.Copies), Threshold: valueOr(want.Threshold, old.Threshold), Legacy: old.Legacy,
		StaleForSeconds:    valueOr(want.StaleForSeconds, old.StaleForSeconds),
		DeleteAfterSeconds: valueOr(want.DeleteAfterSeconds, old.DeleteAfterSeconds),
	}
	if want.Legacy != nil && !slices.Equal(want.Legacy, old.Legacy) {
		d.policy.Legacy = want.Legacy
	}
	// A node reports DualControl, RequireAudit and Rebuilding as nil when they are off. d.policy does the same, so
	// that an unchanged policy compares equal to old.
	if valueOr(want.DualControl, describe.HasDualControl(old)) {
		d.policy.DualControl = new(true)
	}
	// In a request, nil leaves RequireAudit unchanged, so turning the setting off needs an explicit false.
	auditWasRequired := describe.RequiresAudit(old)
	if requireAudit := valueOr(want.RequireAudit, auditWasRequired); requireAudit || auditWasRequired {
		d.policy.RequireAudit = &requireAudit
	}
	if describe.IsRebuilding(old) {
		d.policy.Rebuilding = new(true)
	}

	d.approvals = valueOr(want.Approvals, d.cluster.Approvals)
	switch {
	case d.approvals > len(operators):
		return want.Field("approvals").Errorf("must be at most %d, the number of operators", len(operators))
	case d.approvals != d.cluster.Approvals || !reflect.DeepEqual(old, d.policy):
		d.changes = append(d.changes, &operator.PolicyChange{
			Before: old, After: d.policy, ApprovalsBefore: d.cluster.Approvals, ApprovalsAfter: d.approvals,
		})
	}
	return d.checkCopies(want.Place, old.Copies, d.policy.Copies)
}

// checkCopies returns an error if a number of copies is increased beyond the number of members.
func (d *diff) checkCopies(at Place, before, after int) error {
	if after > before && after > len(d.status.Members) {
		return at.Field("copies").Errorf("must be at most %d, the number of members", len(d.status.Members))
	}
	return nil
}

// compareRules adds the changes to approval rules. It also checks that the changes to clients do not make an
// unchanged rule impossible to satisfy.
func (d *diff) compareRules() error {
	d.newRules = map[string]api.KeyRule{}
	for _, want := range d.file.Rules {
		if err := d.compareRule(want); err != nil {
			return err
		}
	}

	for _, old := range d.cluster.Rules {
		// A plan changes the policy before the rules, so the nodes would refuse this even if the file relaxes the rule.
		if d.approvals < min(d.cluster.Approvals, old.Approvals) && d.isSatisfiable(old, d.wasApprover) {
			return d.file.Policy.Field("approvals").Errorf("must be at least %d, as in the current rule of key %s: "+
				"first apply a file that changes only the rule", old.Approvals, old.Key)
		}
		_, changed := d.newRules[old.Key]
		if !changed && d.isSatisfiable(old, d.wasApprover) && !d.isSatisfiable(old, d.isApprover) {
			return fmt.Errorf("clients: the file would leave too few approvers for key %s, "+
				"whose approval rule requires %s; keep those approvers, or change the rule in the rules section",
				old.Key, describe.RuleFromWire(old))
		}
	}
	return nil
}

// matchesRule reports whether want has the same settings and approvers as old. Approvers are compared by fingerprint,
// or by name if the file specifies no fingerprint and the name no longer belongs to an operator or approver.
func (d *diff) matchesRule(want Rule, old api.KeyRule) bool {
	isNewApprover := func(a Approver) bool {
		resolved, _ := d.resolveApprover(a.Name)
		fingerprint := cmp.Or(a.Fingerprint, resolved.Fingerprint)
		return !slices.ContainsFunc(old.Approvers, func(o api.OperatorKey) bool {
			return o.Fingerprint == fingerprint || (fingerprint == "" && o.Name == a.Name)
		})
	}
	sameSettings := old.Approvals == want.Approvals && old.ExcludesAsker == want.ExcludesAsker
	return sameSettings && len(old.Approvers) == len(want.Approvers) &&
		!slices.ContainsFunc(want.Approvers, isNewApprover)
}

// completeRule returns want with the settings that it omits taken from old, the key's current rule, if there is one.
func completeRule(want Rule, old api.KeyRule) (Rule, error) {
	if want.isRemoval() {
		return want, nil
	}
	if old.Approvals == 0 && (want.OmitsApprovals || want.Approvers == nil) {
		return want, want.Errorf("a new rule requires the fields approvals and approvers")
	}
	if want.OmitsApprovals {
		want.Approvals = old.Approvals
	}
	if want.Approvers == nil {
		for _, a := range old.Approvers {
			want.Approvers = append(want.Approvers, Approver{a.Name, a.Fingerprint})
		}
	}
	if old.ExcludesAsker && !want.IncludesAsker {
		want.ExcludesAsker = true
	}
	if want.Approvals > len(want.Approvers) {
		return want, want.Errorf(tooFewApprovers, want.Approvals, len(want.Approvers))
	}
	return want, nil
}

// compareRule adds and validates a change if want differs from the key's current rule.
func (d *diff) compareRule(want Rule) error {
	old := d.oldRules[want.Key]
	want, err := completeRule(want, old)
	if err != nil {
		return err
	}
	if d.matchesRule(want, old) {
		return nil
	}

	next := api.KeyRule{Approvals: want.Approvals, ExcludesAsker: want.ExcludesAsker}
	for _, a := range want.Approvers {
		key, isClient := d.resolveApprover(a.Name)
		if key.Name == "" {
			return want.Field("approvers").Errorf("%s is neither an operator nor a client with the approver role: "+
				"correct the name, or define it in the clients section with role: approver", a.Name)
		} else if a.Fingerprint != "" && a.Fingerprint != key.Fingerprint {
			return want.Field("approvers").Errorf("wrong fingerprint for %s, whose key has the fingerprint %s; "+
				"confirm the fingerprint with that approver before you change the file", a.Name, key.Fingerprint)
		} else if !d.isApprover(key.Fingerprint) {
			return want.Field("approvers").Errorf("client %s has expired: set its ends field to a future date", a.Name)
		}
		next.Approvers = append(next.Approvers, key)
		if isClient {
			next.Clients = append(next.Clients, a.Name)
		}
	}
	slices.SortFunc(next.Approvers, func(a, b api.OperatorKey) int { return cmp.Compare(a.Fingerprint, b.Fingerprint) })
	if !d.isSatisfiable(next, d.isApprover) {
		return want.Field("approvals").Errorf(
			"the rule could never be changed again, because no operator could get the approval of %s; "+
				"add an approver to the rule", describe.RuleFromWire(next))
	}
	if want.Approvals > max(d.approvals, old.Approvals) && !describe.IsRebuilding(d.policy) {
		return want.Field("approvals").Errorf("must be at most %d, because that many operators could bypass the rule: "+
			"raise policy.approvals", d.approvals)
	}
	// A misspelt name would leave the intended key without its rule.
	if old.Approvals == 0 && !d.hasKey(want.Key) {
		return want.Errorf("key %s is neither in the file nor in the cluster: "+
			"correct the name, or define the key in the keys section", want.Key)
	}

	d.newRules[want.Key] = next
	d.changes = append(d.changes, &operator.RuleChange{Key: want.Key, Before: old, After: next})
	return d.checkApprovable(want.Place, old) // the current rule governs its own replacement
}

// hasKey reports whether the cluster or the file has a key with the given name. It must run before compareKeys.
func (d *diff) hasKey(name string) bool {
	_, inCluster := d.oldKeys[name]
	_, inFile := slices.BinarySearchFunc(d.file.Keys, name, func(k Key, name string) int {
		return cmp.Compare(k.Name, name)
	})
	return inCluster || inFile
}

// resolveApprover returns the operator or approver client that has the given name after the changes, or the zero
// value if there is none. An operator takes precedence over a client with the same name.
func (d *diff) resolveApprover(name string) (_ api.OperatorKey, isClient bool) {
	if i := slices.IndexFunc(d.cluster.Operators, func(o api.OperatorKey) bool { return o.Name == name }); i >= 0 {
		return d.cluster.Operators[i], false
	} else if c := d.clients[name]; c.Role == api.Approver {
		return api.OperatorKey{Name: name, Public: c.Public, Fingerprint: fsm.FingerprintOf(c.Public).String()}, true
	}
	return api.OperatorKey{}, false
}

// isApprover reports whether a fingerprint has the role of an operator or an unexpired approver after the changes.
func (d *diff) isApprover(fingerprint string) bool {
	expired := d.clients[d.oldClients[fingerprint].Name].Ended // only an existing client can have expired
	return d.roles[fingerprint] == api.Operator || (d.roles[fingerprint] == api.Approver && !expired)
}

// wasApprover is like isApprover, but for the state before the changes.
func (d *diff) wasApprover(fingerprint string) bool {
	old := d.oldClients[fingerprint]
	return d.roles[fingerprint] == api.Operator || (old.Role == api.Approver && !old.Ended)
}

// isSatisfiable reports whether at least one operator can obtain the approvals that a rule requires, counting only the
// approvers for which canApprove returns true.
func (d *diff) isSatisfiable(wire api.KeyRule, canApprove func(fingerprint string) bool) bool {
	rule := describe.RuleFromWire(wire)
	available := slices.DeleteFunc(rule.Named(),
		func(o fsm.Operator) bool { return !canApprove(o.Fingerprint().String()) })
	// Spare returns the number of surplus approvers, which is negative if there are too few. It uses only the
	// operators of the set, so the other arguments of NewOperatorSet are placeholders.
	return rule.Spare(available, trust.NewOperatorSet(dkek.ClusterID{}, 1, 1, d.cluster.Operators)) >= 0
}

// checkApprovable returns an error if the caller cannot obtain the approvals that rule requires for a change.
func (d *diff) checkApprovable(at Place, rule api.KeyRule) error {
	canApprove := func(fingerprint string) bool {
		if rule.ExcludesAsker && fingerprint == d.caller {
			return false
		}
		// An approver client that the file removes can usually still approve this change, because the removal is
		// applied last. It is applied earlier if the file reuses that client's key or name.
		keyInUse := d.roles[fingerprint] != ""
		nameInUse := d.clients[d.oldClients[fingerprint].Name].Name != ""
		removedLast := d.wasApprover(fingerprint) && !keyInUse && !nameInUse
		return d.isApprover(fingerprint) || removedLast
	}
	if d.isSatisfiable(rule, canApprove) {
		return nil
	}
	return at.Errorf("this change requires the approval of %s, but too few of them are able to approve your request. "+
		"Check for removed or expired approvers. If the rule excludes your own approval, "+
		"ask another operator to apply the file", describe.RuleFromWire(rule))
}

// compareKeys adds the changes to keys. It also checks that the changes to clients do not make an unlisted key
// unusable.
func (d *diff) compareKeys() error {
	for _, want := range d.file.Keys {
		if err := d.compareKey(want); err != nil {
			return err
		}
		delete(d.oldKeys, want.Name)
	}
	for _, name := range slices.Sorted(maps.Keys(d.oldKeys)) {
		if key := d.oldKeys[name]; !isDeleted(key) {
			d.unlistedKeys = append(d.unlistedKeys, name)
			if d.makesUnusable(key, key.Clients) {
				return fmt.Errorf("clients: the file removes every client that can use key %s: "+
					"list other clients for that key in the keys section", name)
			}
		}
	}
	return nil
}

// makesUnusable reports whether the changes leave a key restricted to clients of which none can use it. old is the
// current key, or the zero value for a new key. clients holds the fingerprints of the callers to which the key is
// restricted after the changes.
func (d *diff) makesUnusable(old api.Key, clients []string) bool {
	// AbsentClients is the subset of old.Clients that cannot use the key at present.
	if slices.Equal(clients, old.Clients) && len(old.AbsentClients) == len(clients) {
		return false // the key is unrestricted, or was already unusable
	}
	return len(clients) > 0 && !slices.ContainsFunc(clients, func(fingerprint string) bool {
		// A fingerprint that the cluster recognises, but that is not a client's, may be a member's previous node key.
		recognised := slices.Contains(old.Clients, fingerprint) && !slices.Contains(old.AbsentClients, fingerprint)
		mayBeMember := recognised && !d.hasOldClient(fingerprint)
		// A login cannot use a restricted key.
		isUser := d.roles[fingerprint] == api.User && d.tokensAndLogins[fingerprint].Auth != api.AuthLogin
		return isUser || d.roles[fingerprint] == api.Operator || mayBeMember
	})
}

// compareKey adds and validates a change if the key does not exist or its settings differ from want.
func (d *diff) compareKey(want Key) error {
	old, exists := d.oldKeys[want.Name]
	before := api.KeyCreateRequest{
		Name: want.Name, Type: want.Type, Usage: old.Usage, Labels: old.Labels, KeyOptions: old.KeyOptions,
		Clients: old.Clients, Legacy: old.Legacy, RotateEverySeconds: old.RotateEverySeconds,
	}
	// Nodes do not report whether the number of copies is the key's own setting or the policy's. If it equals the
	// policy's, assume that the key follows the policy, and do not treat the same number in the file as a change
	// unless the policy's number changes.
	if old.Copies == d.cluster.Policy.Copies {
		before.Copies = 0 // follows the policy
		if d.policy.Copies == old.Copies && valueOr(want.Copies, 0) == old.Copies {
			want.Copies = nil // as if the file omitted the field
		}
	}

	tokens, err := d.addedTokenNames(want, old.Clients)
	if err != nil {
		return err
	}
	after := want.appliedTo(before)
	if d.makesUnusable(old, after.Clients) {
		return want.Field("clients").Errorf(
			"nobody could use the key: the list must include a client with the user role, an operator or a member")
	}
	if n := len(after.Labels); n > fsm.MaxLabels {
		return want.Field("labels").Errorf("the key would have %d labels, including those set by Transit and "+
			"PKCS #11, but the maximum is %d", n, fsm.MaxLabels)
	}

	if !exists {
		d.changes = append(d.changes, &operator.KeyChange{After: after, Tokens: tokens, Rule: d.oldRules[want.Name]})
		return d.checkNewKey(want.Place, after)
	}

	if err := checkImmutableFields(want.Place, old, after); err != nil {
		return err
	}
	if reflect.DeepEqual(before, after) {
		return nil
	}
	oldRule, newestVersion := d.oldRules[want.Name], old.Versions[len(old.Versions)-1]
	d.changes = append(d.changes, &operator.KeyChange{
		Before: &before, After: after, Tokens: tokens, Rule: oldRule, Rotated: newestVersion.CreatedAt,
	})
	if before.KeyOptions == after.KeyOptions && slices.Equal(before.Clients, after.Clients) {
		return nil // only the labels or the rotation schedule change
	}
	// A change of clients or options must be approvable under both the current rule and the new one.
	return cmp.Or(d.checkCopies(want.Place, old.Copies, after.Copies),
		d.checkApprovable(want.Place, oldRule), d.checkApprovable(want.Place, d.newRules[want.Name]))
}

// appliedTo returns settings, with each field that the file specifies for k replaced by the file's value.
func (k Key) appliedTo(settings api.KeyCreateRequest) api.KeyCreateRequest {
	settings.KeyOptions = api.KeyOptions(fsm.KeyOptions(settings.KeyOptions).Edited(k.KeyOptionsEdit))
	settings.Legacy = valueOr(k.Legacy, settings.Legacy)
	settings.RotateEverySeconds = valueOr(k.RotateEverySeconds, settings.RotateEverySeconds)
	if k.Usage != nil {
		settings.Usage = k.Usage
	}
	// The labels that the product itself maintains are retained, unless the file overrides them.
	labels := maps.Collect(maps.All(settings.Labels))
	maps.DeleteFunc(labels, func(name, _ string) bool { return !slices.Contains(keylabel.All(), name) })
	maps.Copy(labels, k.Labels)
	if k.Labels != nil && !maps.Equal(labels, settings.Labels) {
		settings.Labels = labels
	}
	if k.Clients != nil && !slices.Equal(k.Clients, settings.Clients) {
		settings.Clients = k.Clients
	}
	return settings
}

// checkNewKey checks that the policy and the number of members allow a key to be created.
func (d *diff) checkNewKey(at Place, settings api.KeyCreateRequest) error {
	if hsm.KeyType(settings.Type).Legacy() && (!settings.Legacy || !slices.Contains(d.policy.Legacy, settings.Type)) {
		return at.Field("type").Errorf(
			"%s is a legacy key type: it requires legacy: true on the key, and must be listed in policy.legacy",
			settings.Type)
	}
	return d.checkCopies(at, 0, settings.Copies)
}

// checkImmutableFields returns an error if old is deleted, or if settings changes a field that could only be
// changed by replacing the key.
func checkImmutableFields(at Place, old api.Key, settings api.KeyCreateRequest) error {
	const fixed = "cannot be changed on an existing key (currently %v): to create a new key, use a new name"
	switch {
	case isDeleted(old):
		return at.Errorf("the key is deleted, and its name cannot be reused: remove it from the file. "+
			"To cancel a deletion that is still pending, run nodectl key undelete %s", old.Name)
	case old.Type != settings.Type:
		return at.Field("type").Errorf(fixed, old.Type)
	case !slices.Equal(old.Usage, settings.Usage):
		return at.Field("usage").Errorf(fixed, old.Usage)
	case old.Legacy != settings.Legacy:
		return at.Field("legacy").Errorf(fixed, old.Legacy)
	}
	return nil
}
