package approval

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/fxamacker/cbor/v2"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// rulesDir is the directory that has a file for each key with a pinned rule. See ruleFileName and
// parsePinnedRule.
const rulesDir = "rules"

// A pinnedRule holds what this node has verified about one key: its rules and its versions. The exported
// fields are stored on disk. A pinnedRule is immutable once it has been added to a [PinnedRules].
type pinnedRule struct {
	// Chain lists all the rules that the key has had, oldest first. Chain[i] is rule number i+1.
	Chain []fsm.RuleRecord `cbor:"1,keyasint"`
	// VersionHashes identifies the key's versions, under whatever name they appear. Each version has several
	// hashes: of its public key, its blob and other fields. See versionHashes.
	VersionHashes []dkek.Hash `cbor:"2,keyasint,omitempty"`

	// hashSet contains the elements of VersionHashes.
	hashSet map[dkek.Hash]bool
	// syncedIncarnation is the incarnation in which all the key's versions were last scanned, or 0 if
	// they have not been scanned since the node started. Each incarnation needs a new scan, because a
	// restore can bring back a version that was destroyed before the rule was pinned.
	syncedIncarnation uint64
}

// addHashes adds those hashes that p does not have yet. p must not be shared with other goroutines.
func (p *pinnedRule) addHashes(hashes []dkek.Hash) {
	if p.hashSet == nil {
		p.hashSet = make(map[dkek.Hash]bool, len(hashes))
	}
	for _, hash := range hashes {
		if !p.hashSet[hash] {
			p.hashSet[hash] = true
			p.VersionHashes = append(p.VersionHashes, hash)
		}
	}
}

// ruleDecoder returns the CBOR decoder for rule files. It lifts the usual limit on the length of arrays,
// because VersionHashes grows with each rotation of the key.
var ruleDecoder = sync.OnceValues(func() (cbor.DecMode, error) {
	options := local.WireDecoder.DecOptions()
	options.MaxArrayElements = math.MaxInt32
	return options.DecMode()
})

// latest returns the key's newest rule, or nil if p is nil or has no rules.
func (p *pinnedRule) latest() *fsm.RuleRecord {
	if p == nil || len(p.Chain) == 0 {
		return nil
	}
	return &p.Chain[len(p.Chain)-1]
}

// PinnedRules holds the approval rules that this node enforces. An approval rule specifies who must
// approve the operations with a key. PinnedRules is safe for concurrent use.
//
// The rules are also in the replicated state, but a malicious leader could remove a rule from there, or
// present the key under another name that has no rule. The node therefore pins each rule: it verifies
// the rule's signatures and stores it on its own disk, together with hashes of the key's versions. It
// accepts a change to the rule only with the approvals that the pinned rule requires.
type PinnedRules struct {
	operators *PinnedOperators
	node      *local.Node
	anyPinned atomic.Bool // whether byName is non-empty; lets RuleFor skip all locking if no key has a rule

	// pinMu is held while a rule is verified and written to disk. byName and ownerByHash change only
	// while both pinMu and mu are held, so either mutex is enough for reading them.
	pinMu sync.Mutex
	// inherited caches the verified result of [fsm.View.InheritedRules], which reads all rules. pinMu guards it.
	inherited map[string]*fsm.RuleRecord

	mu          sync.RWMutex           // guards the following maps
	byName      map[string]*pinnedRule // by key name
	ownerByHash map[dkek.Hash]string   // version hash to key name, for keys whose rule requires approval
	syncErrs    map[string]error       // by key name; see SyncErrs
	// namesByLowerCase groups the names in byName by their lower-case form, for checkCaseConflictLocked.
	namesByLowerCase map[string][]string

	// usedInputsMu guards the files in usedInputsDir, which count the inputs that each approval was used for.
	usedInputsMu sync.Mutex
}

// LoadPinnedRules reads the pinned rules from the data directory of the node that operators belongs to.
func LoadPinnedRules(operators *PinnedOperators) (*PinnedRules, error) {
	r := &PinnedRules{
		operators:        operators,
		node:             operators.node,
		byName:           map[string]*pinnedRule{},
		ownerByHash:      map[dkek.Hash]string{},
		syncErrs:         map[string]error{},
		namesByLowerCase: map[string][]string{},
	}

	files, err := r.node.Files().List(rulesDir)
	if err != nil {
		return nil, fmt.Errorf("node: rules: cannot list the stored approval rules: %w", err)
	}
	for _, file := range files {
		content, err := r.node.Files().Read(file)
		if err != nil {
			return nil, fmt.Errorf("node: rules: cannot read a stored approval rule: %w", err)
		}
		pinned, err := parsePinnedRule(content)
		if err != nil {
			return nil, fmt.Errorf("node: rules: the file %q is damaged, "+
				"so this node cannot determine which keys require approval: "+
				"copy it from a member that you trust, or delete it to accept the rule in the Raft log: %w", file, err)
		}
		r.addToIndexes(pinned)
	}
	return r, nil
}

// ruleFileName returns the path of a key's rule file, relative to the data directory.
func ruleFileName(keyName string) string {
	return fmt.Sprintf("%s/%x", rulesDir, sha256.Sum256([]byte(keyName)))
}

// parsePinnedRule parses a rule file, which consists of the CBOR encoding of a pinnedRule followed by
// the SHA-256 checksum of that encoding.
func parsePinnedRule(content []byte) (*pinnedRule, error) {
	checksumStart := len(content) - sha256.Size
	if checksumStart < 0 || sha256.Sum256(content[:checksumStart]) != [sha256.Size]byte(content[checksumStart:]) {
		return nil, errors.New("checksum mismatch")
	}
	decoder, err := ruleDecoder()
	if err != nil {
		return nil, err
	}
	var decoded pinnedRule
	if err := decoder.Unmarshal(content[:checksumStart], &decoded); err != nil {
		return nil, err
	}

	pinned := pinnedRule{Chain: decoded.Chain}
	pinned.addHashes(decoded.VersionHashes) // also builds hashSet
	if pinned.latest() == nil {
		return nil, errors.New("the file contains no rule")
	}
	return &pinned, nil
}

// save writes pinned to its rule file.
func (r *PinnedRules) save(pinned *pinnedRule) error {
	content, err := local.WireEncoder.Marshal(pinned)
	if err != nil {
		return err
	}
	checksum := sha256.Sum256(content)
	return r.node.Files().Write(ruleFileName(pinned.latest().Name), append(content, checksum[:]...))
}

// addToIndexes puts pinned into effect, replacing what was pinned for its key before. The caller must
// hold r.pinMu, unless r is still being loaded.
func (r *PinnedRules) addToIndexes(pinned *pinnedRule) {
	r.mu.Lock()
	defer r.mu.Unlock()
	rule := pinned.latest()
	if r.byName[rule.Name] == nil {
		lower := strings.ToLower(rule.Name)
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

// RuleFor returns the rule that this node enforces for a version of a key, or nil if the key has none,
// either pinned or in view. It first pins any new rules and versions of the key in view.
//
// An error means that the version must not be used. There are three causes: the pinning failed, the
// version belongs to another key that requires approval, or the key's name differs only in case from the
// name of such a key.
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
		if owner, ok := r.ownerByHash[hash]; ok && owner != key.Name {
			return nil, &fsm.Error{
				Code: fsm.NotAllowed,
				Message: fmt.Sprintf(
					"%s@%d is a version of key %s, which requires approval, and cannot be used under another name",
					key.Name, version.N, owner),
			}
		}
	}
	if err := r.checkCaseConflictLocked(key.Name); err != nil {
		return nil, err
	}
	return pinned.latest(), nil
}

// checkCaseConflictLocked returns an error if name differs only in case from the name of another key whose
// pinned rule requires approval. The caller must hold r.mu.
//
// The state machine normally rejects such a name. The node checks again, because a restore may have
// removed the rule from the state, and because a malicious leader can bypass the state machine.
func (r *PinnedRules) checkCaseConflictLocked(name string) error {
	for _, other := range r.namesByLowerCase[strings.ToLower(name)] {
		if other != name && r.byName[other].latest().RequiresApproval() {
			return cause.CaseConflict.Wrap(&fsm.Error{Code: fsm.NotAllowed,
				Message: fmt.Sprintf("key %s differs only in case from %s, which requires approval", name, other)})
		}
	}
	return nil
}

// verifyAndPin verifies and pins the new rules and versions that view has for the named key. It returns
// what is pinned for the key afterwards, which is nil if neither this node nor view has a rule for it.
func (r *PinnedRules) verifyAndPin(view *fsm.View, name string) (*pinnedRule, error) {
	r.mu.RLock()
	pinned := r.byName[name]
	r.mu.RUnlock()
	if !needsPinning(pinned, view, name) {
		return pinned, nil
	}

	// A new rule may have been approved by a new operator set, so pin the operators first. The error can
	// be ignored: if the rule needs a set that could not be pinned, extendLocked fails below.
	_ = r.operators.verifyAndPin(view)

	r.pinMu.Lock()
	defer r.pinMu.Unlock()
	pinned = r.byName[name]
	if !needsPinning(pinned, view, name) {
		return pinned, nil // another goroutine has done the work
	}
	cannotPin := func(err error) error {
		return fmt.Errorf("cannot use key %s, because this node cannot verify and store its approval rule: %w",
			name, err)
	}
	extended, err := r.extendLocked(pinned, view, name)
	if err != nil {
		return nil, cannotPin(err)
	}
	if extended.hasMoreThan(pinned) {
		if err := r.save(extended); err != nil {
			return nil, cannotPin(err)
		}
	}
	r.addToIndexes(extended)
	return extended, nil
}

// needsPinning reports whether view may have rules or versions of the named key that are not in pinned,
// which may be nil. Key operations call it, so it avoids scanning all versions where it can.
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
		return true // the versions have not been scanned since the last start, recovery or restore
	}
	if pinned.missesOlderVersion(view, key) {
		return true // an import has added a version, or a rekey has replaced a blob
	}

	// What remains is a rotation, which adds a newest version. Look for that version's hashes and not for
	// its number, because after a restore the same number can denote a different version.
	newest, ok := view.Version(key.ID, key.Newest)
	return ok && !pinned.hasAllHashes(hashesToPin(view, newest))
}

// hasMoreThan reports whether p has more rules or versions than original, of which p is an extended
// copy. original may be nil.
func (p *pinnedRule) hasMoreThan(original *pinnedRule) bool {
	return original == nil || len(p.Chain) > len(original.Chain) || len(p.VersionHashes) > len(original.VersionHashes)
}

func (p *pinnedRule) hasAllHashes(hashes []dkek.Hash) bool {
	for _, hash := range hashes {
		if !p.hashSet[hash] {
			return false
		}
	}
	return true
}

// extendLocked returns a copy of pinned, which may be nil, with the named key's new rules and versions
// from view added. It verifies each new rule against its predecessor. The caller must hold r.pinMu.
func (r *PinnedRules) extendLocked(pinned *pinnedRule, view *fsm.View, name string) (*pinnedRule, error) {
	extended := &pinnedRule{syncedIncarnation: view.Incarnation()}
	if pinned != nil {
		extended.Chain = slices.Clone(pinned.Chain)
		extended.addHashes(pinned.VersionHashes)
	}

	for record := range view.Rules(name, uint64(len(extended.Chain))+1) {
		verified, err := r.verifyRuleLocked(view, extended.latest(), record)
		if err != nil {
			return nil, err
		}
		if verified.Name != name {
			return nil, fmt.Errorf("rule %d was approved for a different key, %.128s", record.Number, verified.Name)
		}
		extended.Chain = append(extended.Chain, *verified)
	}
	if extended.latest() == nil {
		return nil, errors.New("the key's first rule is missing")
	}

	// Do not let this key take over a version that another key's rule protects. The check applies only if
	// there is something new to pin. The first scan after a restart, for example, normally adds nothing,
	// and must not fail because of an overlap that is on disk already.
	hashes := keyHashesToPin(view, name)
	extended.addHashes(hashes)
	for _, hash := range hashes {
		if owner, ok := r.ownerByHash[hash]; ok && owner != name && extended.hasMoreThan(pinned) {
			return nil, fmt.Errorf("one of the key's versions is also a version of key %s", owner)
		}
	}
	return extended, nil
}

// verifyRuleLocked returns the verified form of record, which is in view and follows previous. The caller must hold
// r.pinMu.
func (r *PinnedRules) verifyRuleLocked(
	view *fsm.View, previous, record *fsm.RuleRecord,
) (_ *fsm.RuleRecord, err error) {
	if record.IsInherited() {
		if r.inherited[record.Name] == nil {
			r.inherited, err = view.InheritedRules(r.node.ClusterID())
		}
		return r.inherited[record.Name], err
	}
	// record.Open is the signed ceremony request that set the rule.
	operators, err := r.operatorSetFor(view, record.Open)
	if err != nil {
		return nil, err
	}
	return fsm.VerifyRuleChange(operators, previous, record.Open, record.Approvals)
}

// operatorSetFor returns the operator set under which an encoded ceremony request was approved.
//
// The set must be pinned, unless it is older than the oldest pinned set. A node cannot verify the sets
// from before its join token, so it takes those from the replicated state.
func (r *PinnedRules) operatorSetFor(view *fsm.View, rawRequest []byte) (fsm.OperatorSet, error) {
	request, err := fsm.ParseCeremonyRequest(rawRequest)
	if err != nil {
		return fsm.OperatorSet{}, err
	}
	if set, ok := r.operators.Lookup(request.Govern); ok { // Govern identifies the operator set
		return set, nil
	}
	if request.Govern.Number < r.operators.oldestSetNumber() && request.Cluster == r.node.ClusterID() {
		// OperatorChanges iterates from the given number onwards, so its first record should be the set
		// that request names. The caller checks that with [fsm.VerifyRuleChange].
		for record := range view.OperatorChanges(request.Govern.Number) {
			return record.Set, nil
		}
	}
	return fsm.OperatorSet{}, fmt.Errorf("this node does not trust operator set %d, which approved the rule",
		request.Govern.Number)
}
