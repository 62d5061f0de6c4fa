package approval

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/fxamacker/cbor/v2"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

const (
	// rulesDir has a file for each key that has had a rule: see parsePinnedRule.
	rulesDir = "rules"
	// ruleSyncInterval is how often rules that could not be pinned or put back are tried again.
	ruleSyncInterval = 2 * time.Second
)

// pinnedRule is what this node has verified about one key. It is immutable.
type pinnedRule struct {
	Chain []fsm.RuleRecord `cbor:"1,keyasint"`
	// VersionHashes identify the key's versions, whatever name the log gives them: see versionHashes.
	VersionHashes []dkek.Hash `cbor:"2,keyasint,omitempty"`

	hashSet map[dkek.Hash]bool // the same
	// syncedIncarnation is the incarnation whose versions were all added, or 0 after a start. A restore can bring back
	// any version that was destroyed before the rule was pinned.
	syncedIncarnation uint64
}

// addHashes notes hashes, each once. It is for a pinnedRule that nobody else has yet.
func (p *pinnedRule) addHashes(hashes []dkek.Hash) {
	if p.hashSet == nil {
		p.hashSet = make(map[dkek.Hash]bool, len(hashes))
	}
	for _, hash := range hashes {
		if !p.hashSet[hash] {
			p.VersionHashes, p.hashSet[hash] = append(p.VersionHashes, hash), true
		}
	}
}

// ruleDecoder reads the file of a rule, whose list of hashes grows with each rotation.
var ruleDecoder = sync.OnceValues(func() (cbor.DecMode, error) {
	options := local.WireDecoder.DecOptions()
	options.MaxArrayElements = math.MaxInt32
	return options.DecMode()
})

func (p *pinnedRule) latest() *fsm.RuleRecord {
	if p == nil || len(p.Chain) == 0 {
		return nil
	}
	return &p.Chain[len(p.Chain)-1]
}

// PinnedRules keeps the rules of keys that this node believes. A lying leader can take a rule out of the
// state, or put its key there under another name. So a pinned rule changes only as it demands
// itself, and is bound to the key's versions as well as to its name.
type PinnedRules struct {
	operators *PinnedOperators
	node      *local.Node
	anyPinned atomic.Bool // a rule is pinned

	pinMu sync.Mutex // held while a rule is verified and written; only its holder changes byName and ownerByHash

	mu          sync.RWMutex // the maps
	byName      map[string]*pinnedRule
	ownerByHash map[dkek.Hash]string // names of keys whose rules demand approvals
	syncErrs    map[string]error     // by name
	// namesByLowerCase has the names of byName, by their lower case.
	namesByLowerCase map[string][]string

	usedInputsMu sync.Mutex // the files of uses
}

// LoadPinnedRules reads the rules that this node has pinned.
func LoadPinnedRules(pins *PinnedOperators) (*PinnedRules, error) {
	r := &PinnedRules{operators: pins, node: pins.node, byName: map[string]*pinnedRule{}, ownerByHash: map[dkek.Hash]string{}, syncErrs: map[string]error{}}
	r.namesByLowerCase = map[string][]string{}
	names, err := r.node.Files().List(rulesDir)
	if err != nil {
		return nil, fmt.Errorf("node: rules: %w", err)
	}
	for _, name := range names {
		content, err := r.node.Files().Read(name)
		if err != nil {
			return nil, fmt.Errorf("node: rules: %w", err)
		}
		pinned, err := parsePinnedRule(content)
		if err != nil {
			return nil, fmt.Errorf("node: rules: the file %q is damaged, so this node cannot tell which key needs approvals: "+
				"copy it from a member that you trust, or delete it to believe the log: %w", name, err)
		}
		r.addToIndexes(pinned)
	}
	return r, nil
}

func ruleFileName(name string) string {
	return fmt.Sprintf("%s/%x", rulesDir, sha256.Sum256([]byte(name)))
}

// parsePinnedRule reads a file of rulesDir: the CBOR of a pinnedRule, and its SHA-256.
func parsePinnedRule(content []byte) (*pinnedRule, error) {
	end := len(content) - sha256.Size
	if end < 0 || sha256.Sum256(content[:end]) != [sha256.Size]byte(content[end:]) {
		return nil, errors.New("its checksum differs")
	}
	var read pinnedRule
	decoder, err := ruleDecoder()
	if err == nil {
		err = decoder.Unmarshal(content[:end], &read)
	}
	if err != nil {
		return nil, err
	}
	pinned := pinnedRule{Chain: read.Chain}
	pinned.addHashes(read.VersionHashes)
	if pinned.latest() == nil {
		return nil, errors.New("it has no rule")
	}
	return &pinned, nil
}

func (r *PinnedRules) save(pinned *pinnedRule) error {
	content, err := local.WireEncoder.Marshal(pinned)
	if err != nil {
		return err
	}
	sum := sha256.Sum256(content)
	return r.node.Files().Write(ruleFileName(pinned.latest().Name), append(content, sum[:]...))
}

func (r *PinnedRules) addToIndexes(pinned *pinnedRule) {
	r.mu.Lock()
	defer r.mu.Unlock()
	rule := pinned.latest()
	if lower := strings.ToLower(rule.Name); r.byName[rule.Name] == nil {
		r.namesByLowerCase[lower] = append(r.namesByLowerCase[lower], rule.Name)
	}
	r.byName[rule.Name] = pinned
	for _, hash := range pinned.VersionHashes {
		if rule.RequiresApproval() {
			r.ownerByHash[hash] = rule.Name
		} else if r.ownerByHash[hash] == rule.Name {
			delete(r.ownerByHash, hash)
		}
	}
	r.anyPinned.Store(true)
}

// versionHashes returns hashes of everything by which a device could come to use a version: the IDs by
// which it is found in a slot, its wrapped forms, and its public key or check.
func versionHashes(v *fsm.Version) []dkek.Hash {
	hashes := make([]dkek.Hash, 0, 4)
	var former []byte
	if v.Former != nil {
		former = v.Former.Blob
	}
	for _, part := range [][]byte{v.Key[:], v.Request[:], canonicalPublicKey(v.Material.Public), v.Material.Check, v.Material.Blob, former} {
		if len(part) > 0 {
			hashes = append(hashes, sha256.Sum256(part))
		}
	}
	return hashes
}

// hasUnverifiedBlob reports whether only the writer of a rewrap vouches for a version's blob.
func hasUnverifiedBlob(view *fsm.View, v *fsm.Version) bool {
	return v.Former != nil && view.RewrapDue()
}

// hashesToPin leaves out an unchecked blob. It may be that of another key, which its hash would lock for ever.
func hashesToPin(view *fsm.View, v *fsm.Version) []dkek.Hash {
	if hasUnverifiedBlob(view, v) {
		without := *v
		without.Material.Blob = nil
		return versionHashes(&without)
	}
	return versionHashes(v)
}

// canonicalPublicKey returns the one encoding of a public key: a forged state may have another that parses.
func canonicalPublicKey(spki []byte) []byte {
	if public, err := x509.ParsePKIXPublicKey(spki); err == nil {
		if encoded, err := x509.MarshalPKIXPublicKey(public); err == nil {
			return encoded
		}
	}
	return spki
}

// RuleFor returns the rule that this node believes for a version of a key, or nil if the key never had
// one. It returns an error if the state says something about the key that this node does not believe.
func (r *PinnedRules) RuleFor(view *fsm.View, key *fsm.Key, version *fsm.Version) (*fsm.RuleRecord, error) {
	if view.Count(fsm.TableRules) == 0 && !r.anyPinned.Load() {
		return nil, nil
	}
	pinned, err := r.verifyAndPin(view, key.Name)
	if err != nil {
		return nil, &fsm.Error{Code: fsm.NotAllowed, Message: err.Error()}
	}
	hashes := versionHashes(version)
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, hash := range hashes {
		if name, ok := r.ownerByHash[hash]; ok && name != key.Name {
			return nil, &fsm.Error{
				Code: fsm.NotAllowed,
				Message: fmt.Sprintf("%s@%d is a version of key %s, which needs approvals: this node uses it under that name only",
					key.Name, version.N, name),
			}
		}
	}
	if err := r.checkCaseConflictLocked(key.Name); err != nil {
		return nil, err
	}
	return pinned.latest(), nil
}

// checkCaseConflictLocked refuses a key while another spelling of its name needs approvals. The state has such a key only after
// a restore, or from a lying leader. The caller holds r.mu.
func (r *PinnedRules) checkCaseConflictLocked(name string) error {
	for _, other := range r.namesByLowerCase[strings.ToLower(name)] {
		if other != name && r.byName[other].latest().RequiresApproval() {
			return &fsm.Error{Code: fsm.NotAllowed, Message: fmt.Sprintf("key %s differs only in case from %s, "+
				"which needs approvals: this node does not use the key until that rule is removed", name, other)}
		}
	}
	return nil
}

// verifyAndPin pins the rules and the versions of a key that a state has and this node lacks.
func (r *PinnedRules) verifyAndPin(view *fsm.View, name string) (*pinnedRule, error) {
	r.mu.RLock()
	pinned := r.byName[name]
	r.mu.RUnlock()
	if !needsPinning(pinned, view, name) {
		return pinned, nil
	}
	_ = r.operators.verifyAndPin(view) // if the operators of a rule cannot be pinned, operatorSetFor says so
	r.pinMu.Lock()
	defer r.pinMu.Unlock()
	if pinned = r.byName[name]; !needsPinning(pinned, view, name) {
		return pinned, nil
	}
	next, err := r.extendLocked(pinned, view, name)
	if err == nil && next.hasMoreThan(pinned) {
		err = r.save(next)
	}
	if err != nil {
		return nil, fmt.Errorf("the rule of key %s cannot be pinned, so this node does not use the key: %w", name, err)
	}
	r.addToIndexes(next)
	return next, nil
}

// needsPinning reports whether a state may have rules or versions of a key that are not pinned.
func needsPinning(pinned *pinnedRule, view *fsm.View, name string) bool {
	rule := view.Rule(name)
	if pinned == nil {
		return rule != nil
	}
	if rule != nil && rule.Number > pinned.latest().Number {
		return true
	}
	key, ok := view.Key(name)
	if !ok {
		return false
	}
	if pinned.syncedIncarnation != view.Incarnation() {
		return true
	}
	proven, _ := view.ProvenSharing()
	if rekeyed := proven != nil && proven.Plan.Former != nil; key.Reserved > 0 || rekeyed {
		rewraps := rekeyed && (view.RewrapDue() || view.RekeyCounts().FormerBlobs > 0)
		for v := range view.Versions(key.ID) {
			if v.Imported != nil && !pinned.hashSet[sha256.Sum256(v.Request[:])] { // it has filled a gap
				return true
			}
			if v.Born != (dkek.KCV{}) && v.State.Live() && !hasUnverifiedBlob(view, v) && !pinned.hashSet[sha256.Sum256(v.Material.Blob)] { // it was rewrapped
				return true
			}
			if key.Reserved == 0 && !rewraps && v.State.Live() {
				break // a node that has missed the whole rewrap lacks the first one too
			}
		}
	}
	newest, ok := view.Version(key.ID, key.Newest) // after a restore, its number may be that of another one
	return ok && !pinned.hasAllHashes(hashesToPin(view, newest))
}

// hasMoreThan reports whether p has more rules or versions than before, from which it was advanced.
func (p *pinnedRule) hasMoreThan(before *pinnedRule) bool {
	return before == nil || len(p.Chain) > len(before.Chain) || len(p.VersionHashes) > len(before.VersionHashes)
}

func (p *pinnedRule) hasAllHashes(hashes []dkek.Hash) bool {
	return !slices.ContainsFunc(hashes, func(hash dkek.Hash) bool { return !p.hashSet[hash] })
}

// extendLocked returns pinned with the later rules of a state, each verified, and with its versions.
func (r *PinnedRules) extendLocked(pinned *pinnedRule, view *fsm.View, name string) (*pinnedRule, error) {
	next := &pinnedRule{syncedIncarnation: view.Incarnation()}
	if pinned != nil {
		next.Chain = slices.Clone(pinned.Chain)
		next.addHashes(pinned.VersionHashes)
	}
	for record := range view.Rules(name, uint64(len(next.Chain))+1) {
		set, err := r.operatorSetFor(view, record.Open)
		if err != nil {
			return nil, err
		}
		verified, err := fsm.VerifyRuleChange(set, next.latest(), record.Open, record.Approvals)
		if err != nil {
			return nil, err
		}
		if verified.Name != name {
			return nil, fmt.Errorf("rule %d was approved for key %.128s", record.Number, verified.Name)
		}
		next.Chain = append(next.Chain, *verified)
	}
	if next.latest() == nil {
		return nil, errors.New("its first rule is missing")
	}
	hashes := keyHashesToPin(view, name)
	next.addHashes(hashes)
	for _, hash := range hashes {
		if owner, taken := r.ownerByHash[hash]; taken && owner != name && next.hasMoreThan(pinned) {
			return nil, fmt.Errorf("it has a version of key %s", owner)
		}
	}
	return next, nil
}

// keyHashesToPin returns the hashes to pin of all versions of a key.
func keyHashesToPin(view *fsm.View, name string) (hashes []dkek.Hash) {
	if key, ok := view.Key(name); ok {
		for v := range view.Versions(key.ID) {
			hashes = append(hashes, hashesToPin(view, v)...)
		}
	}
	return hashes
}

// operatorSetFor returns the operator set that an Open names. This node has pinned none from before its
// join: for those it believes the state.
func (r *PinnedRules) operatorSetFor(view *fsm.View, open []byte) (fsm.OperatorSet, error) {
	o, err := fsm.ParseCeremonyRequest(open)
	if err != nil {
		return fsm.OperatorSet{}, err
	}
	if set, ok := r.operators.Lookup(o.Govern); ok {
		return set, nil
	}
	if o.Govern.Number < r.operators.oldestSetNumber() && o.Cluster == r.node.ClusterID() {
		for record := range view.OperatorChanges(o.Govern.Number) {
			return record.Set, nil // VerifyRuleChange compares it with the Open
		}
	}
	return fsm.OperatorSet{}, fmt.Errorf("this node does not believe operator set %d, which approved it", o.Govern.Number)
}

// Start pins the rules that are committed, and puts back those that a restored state lacks.
func (r *PinnedRules) Start(m *local.Membership) {
	local.Handle(r.node, MethodRulePinned, r.handleRulePinned)
	local.Handle(r.node, MethodRuleMissing, r.handleRuleMissing)
	r.node.StartChangeLoop(m.State.Watch(fsm.TableRules, fsm.TableVersions), ruleSyncInterval, func(ctx context.Context) {
		met, view := r.node.ConfirmedSinceStart(), r.node.View()
		if view.Count(fsm.TableRules) == 0 && !r.anyPinned.Load() {
			return
		}
		errs := map[string]error{}
		for _, name := range r.keysWithRules(view) {
			pinned, err := r.verifyAndPin(view, name)
			if err == nil && met {
				err = r.restoreToLog(ctx, pinned)
			}
			if err != nil {
				errs[name] = err
			}
		}
		r.mu.Lock()
		defer r.mu.Unlock()
		r.syncErrs = errs
	})
}

// keysWithRules returns the keys that have had a rule, by the state or by this node.
func (r *PinnedRules) keysWithRules(view *fsm.View) []string {
	r.mu.RLock()
	names := slices.Collect(maps.Keys(r.byName))
	r.mu.RUnlock()
	for rule := range view.NewestRules() {
		names = append(names, rule.Name)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// restoreToLog proposes the pinned rules of a key that the state lacks. It returns an error while the
// state has another newest rule.
func (r *PinnedRules) restoreToLog(ctx context.Context, pinned *pinnedRule) error {
	want := pinned.latest()
	have := r.node.View().Rule(want.Name).Ref()
	if have != nil && (have.Number > want.Number || *have == *want.Ref()) {
		return nil
	}
	differs := fmt.Errorf("the log lacks rule %d of key %s (%s), which this node has pinned and keeps to", want.Number, want.Name, want.Rule)
	var from uint64
	if have != nil {
		from = have.Number
	}
	if from == want.Number {
		return differs
	}
	ctx, cancel := context.WithTimeout(ctx, r.node.ScaleTimeout(ruleSyncInterval))
	defer cancel()
	if err := r.cancelPendingDeletions(ctx, want); err != nil {
		return fmt.Errorf("%w: %w", differs, err)
	}
	for _, record := range pinned.Chain[from:] {
		if _, err := r.node.ProposeAsSelf(ctx, &fsm.RuleRestore{Open: record.Open, Approvals: record.Approvals}); err != nil {
			return fmt.Errorf("%w: %w", differs, err)
		}
	}
	return nil
}

// SyncErrs says which rules of the log this node does not believe, and which of its own the log lacks.
func (r *PinnedRules) SyncErrs() (list []error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for _, name := range slices.Sorted(maps.Keys(r.syncErrs)) {
		list = append(list, r.syncErrs[name])
	}
	return list
}
