package fsm

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
)

// Validate returns an error if no sequence of commands could have produced v. A restore installs a state without
// applying commands, so this takes the place of their checks. It verifies the form of each row, the references between
// rows, the audit chain, and the signatures of the operator sets and approval rules.
//
// It does not detect a forgery that a malicious member could also have committed through the log, such as an extra
// client. It does not enforce quotas, which the union of two histories may exceed.
//
// v must not be a partial view. Validate performs a bounded number of lookups for each row.
func (v *View) Validate() error {
	if v.clusterRow == nil {
		return refuse(WrongState, "the state has no cluster")
	}
	c := &stateChecker{View: v, unique: map[string]bool{}, issuerRefs: map[string]uint64{}}
	for table := TableCluster; table <= lastTable; table++ {
		scratch, position := newRow(table), 0
		for _, stored := range v.tables.scanFrom(table, byPrimaryKey, fromFirstRow) {
			if err := c.checkRow(stored.borrow(scratch)); err != nil {
				return fmt.Errorf("the state is corrupt or forged: table %s, row %d: %w", table, position, err)
			}
			position++
		}
	}
	if err := cmp.Or(c.checkIssuerRefs(), c.checkAuditChain()); err != nil {
		return fmt.Errorf("the state is corrupt or forged: %w", err)
	}
	if _, err := v.InheritedRules(v.clusterRow.ID); err != nil {
		return fmt.Errorf("the state is corrupt or forged: %w", err)
	}
	return nil
}

// A stateChecker implements [View.Validate].
type stateChecker struct {
	*View
	unique     map[string]bool   // the values that checkUnique has seen
	issuerRefs map[string]uint64 // the number of rows that refer to each [IssuerChain]
}

// checkRow checks one row, which it does not retain.
func (c *stateChecker) checkRow(r row) *Error {
	switch r := r.(type) {
	case *Cluster:
		return c.checkCluster(r)
	case *Member:
		return c.checkMember(r)
	case *Removed:
		return cmp.Or(validateTexts(r.Name, r.Addr), validateText("reason", r.Reason, MaxReasonLen))
	case *MemberChange:
		return expect(r.Number <= c.clusterRow.Changes, "the membership change has not been counted")
	case *Token:
		return ValidateName(r.Name)
	case *Client:
		return c.checkClient(r)
	case *OperatorSetRecord:
		return c.checkOperatorSet(r)
	case *SharingRow:
		sharing := r.Sharing()
		return expect(r.Plan.Validate() == nil && (!r.Dealt() || r.Hash == sharing.Hash()), "the sharing is malformed")
	case *Ceremony:
		return checkCeremony(r)
	case *Key:
		return c.checkKey(r)
	case *Version:
		return c.checkVersion(r)
	case *Tombstone:
		return c.checkVersionExists(r.Key, r.N)
	case *Coverage:
		byNode := func(a, b Holding) int { return compareNodeIDs(a.Node, b.Node) }
		return cmp.Or(c.checkVersionExists(r.Key, r.N),
			expect(slices.IsSortedFunc(r.Holdings, byNode), "the holdings are not sorted"))
	case *Aborted:
		_, created := c.VersionByRequest(r.Request)
		return expect(!created, "the aborted request has created a key version")
	case *requestRow:
		return validateText("message", r.Message, MaxErrorMessageLen)
	case *AuditRecord:
		return nil // see checkAuditChain
	case *RuleRecord:
		return c.checkRule(r)
	case *FormerDevice:
		return r.validate()
	case *Certificate:
		c.issuerRefs[string(r.Issuers)]++
		command := KeyCertificate{Chain: c.Chain(r.Key, r.N), Expires: r.Expires, Notice: r.Notice}
		return cmp.Or(c.checkVersionExists(r.Key, r.N), command.validate())
	case *IssuerChain:
		return expect(r.Hash == hashOfHashes(r.Certificates...), "the certificates do not match their hash")
	case *Schedule:
		_, hasKey := c.KeyByID(r.Key)
		return cmp.Or(expect(hasKey && r.Every != 0, "the schedule has no key or no interval"),
			ValidateRotationInterval(r.Every))
	case *Attestation:
		return c.checkAttestation(r)
	case *RemovedClient:
		return validateTexts(r.Name)
	case *inheritedBatch:
		for _, record := range r.Records {
			if err := record.validate(); err != nil {
				return err
			}
		}
		return nil
	case *EncryptionCount:
		return cmp.Or(c.checkVersionExists(r.Key, r.N), expect(r.Count <= MaxEncryptions, "the count is too high"))
	case *CA:
		return c.checkCARow(r.Key, expect(r.Age >= 0 && r.NumIssued >= 0 && r.NumRevoked >= 0, "a count is negative"))
	case *IssuedCertificate:
		return c.checkCARow(r.Key, r.Facts.validate())
	case *Revocation:
		return c.checkCARow(r.Key, r.Entry.validate())
	case *LastCRL:
		return c.checkCARow(r.Key, r.Header.validate())
	}
	return refuse(BadRequest, "internal error: rows of type %T have no check", r)
}

// checkCARow checks that a record of a CA has its key. content is the result of the row's own validation.
func (c *stateChecker) checkCARow(id KeyID, content *Error) *Error {
	_, hasKey := c.KeyByID(id)
	return cmp.Or(expect(hasKey, "the CA has no key"), content)
}

// expect returns a refusal that describes the problem, unless ok is true.
func expect(ok bool, problem string) *Error {
	if ok {
		return nil
	}
	return refuse(BadRequest, "%s", problem)
}

// validateTexts checks short texts that nodes display.
func validateTexts(texts ...string) *Error {
	for _, text := range texts {
		if err := validateText("a text", text, MaxShortTextLen); err != nil {
			return err
		}
	}
	return nil
}

// sameEncoding reports whether a and b would be stored as the same bytes.
func sameEncoding(a, b any) bool {
	encodedA, errA := marshalCanonical(a)
	encodedB, errB := marshalCanonical(b)
	return errA == nil && errB == nil && bytes.Equal(encodedA, encodedB)
}

// checkUnique returns an error if it has been called with the same arguments before.
func (c *stateChecker) checkUnique(field, value string) *Error {
	if c.unique[field+"\x00"+value] {
		return refuse(BadRequest, "the %s %.64q occurs twice", field, value)
	}
	c.unique[field+"\x00"+value] = true
	return nil
}

func (c *stateChecker) checkCluster(cluster *Cluster) *Error {
	newest, ok := getRow[*OperatorSetRecord](c.View, TableGoverns, uint64Key(uint64(c.Count(TableGoverns))))
	if !ok || !sameEncoding(newest.Set, cluster.Operators) || !sameEncoding(newest.Policy, cluster.Policy) {
		return refuse(BadRequest, "the operators or the policy are not those of the newest operator set")
	}
	sharing, ok := c.ProvenSharing()
	hasProvenSharing := ok && sharing.Ref() == cluster.Proven && sharing.Status == SharingProven
	return cmp.Or(
		ValidateName(cluster.Name),
		cluster.Policy.validate(),
		expect(cluster.ID != dkek.ClusterID{} && cluster.ID == cluster.Operators.Cluster, "the cluster ID is wrong"),
		expect(cluster.Version >= 1 && cluster.Version <= CommandVersion, "the command version is unknown"),
		expect(cluster.Incarnation >= 1 && cluster.Incarnation <= MaxIncarnation, "the incarnation is out of range"),
		expect(cluster.Epoch < maxLogNumber, "the share epoch is too high"),
		expect(cluster.Proven == SharingRef{} || hasProvenSharing, "the current sharing is missing"),
		expect(cluster.VersionFloor <= maxVersionFloor, "the version floor is too high"),
		expect(len(cluster.Settled) <= maxSettledHeads, "there are too many settled heads"),
		expect(isPlainText(cluster.ReshareDue), "the reason for a reshare has control characters"),
	)
}

func (c *stateChecker) checkMember(m *Member) *Error {
	fingerprint, keyErr := validateIdentityKey(m.Public)
	_, removed := c.Removed(m.ID)
	report := MemberReport{Device: m.Device, Share: m.Share, SealKept: &m.SealKept, Settings: m.Settings}
	return cmp.Or(
		keyErr,
		expect(fingerprint == m.Fingerprint, "the fingerprint is not that of the node key"),
		expect(!isZeroNodeID(m.ID) && !removed, "the node ID is missing, or belongs to a removed member"),
		ValidateName(m.Name),
		validateAddress(m.Addr),
		report.validate(c.View),
		c.checkUnique("member name", m.Name),
		c.checkUnique("address", m.Addr),
		c.checkUnique("node key", m.Fingerprint.String()),
	)
}

func (c *stateChecker) checkClient(client *Client) *Error {
	if client.FirstLogin != nil && client.Login == nil {
		return refuse(BadRequest, "the client has lost its binding to a JWT issuer")
	}
	if client.FirstLogin != nil && client.FirstLogin.ChangeTo(client.Login) == nil {
		return refuse(BadRequest, "the client's issuer, audience or claims are not those with which it was added")
	}
	if client.Login != nil {
		if err := client.Login.validate(); err != nil {
			return err
		}
	}
	return cmp.Or(
		client.validateNarrowed(CommandVersion),
		validateClientAuth(client.Auth, client.Role, client.Fingerprint, cmp.Or(client.FirstLogin, client.Login)),
		c.checkUnique("client name", client.Name),
	)
}

// checkOperatorSet checks that the operators of the preceding set have approved exactly this record.
func (c *stateChecker) checkOperatorSet(r *OperatorSetRecord) *Error {
	if r.Number != r.Set.Number || r.Digest != r.Set.Digest() {
		return refuse(BadRequest, "the operator set does not match its number or digest")
	}
	if r.Number == initialOperatorSet {
		return r.Set.validate()
	}
	previous, ok := getRow[*OperatorSetRecord](c.View, TableGoverns, uint64Key(r.Number-1))
	if !ok {
		return refuse(BadRequest, "the preceding operator set is missing")
	}
	set, proposal, err := verifyOperatorChange(previous.Set, r.Open, r.Approvals)
	if err != nil {
		return err
	}
	isApproved := set.Digest() == r.Digest && sameEncoding(proposal.Policy, r.Policy)
	return expect(isApproved && r.Previous == previous.Digest, "the operators or the policy are not the approved ones")
}

// checkRule checks that this record was approved under the preceding rule of its key.
func (c *stateChecker) checkRule(r *RuleRecord) *Error {
	if r.IsInherited() {
		return nil // Validate verifies these together
	}
	request, err := parseCeremonyRequest(r.Open)
	if err != nil {
		return err
	}
	operators, ok := getRow[*OperatorSetRecord](c.View, TableGoverns, uint64Key(request.Govern.Number))
	if !ok {
		return refuse(BadRequest, "the rule was approved under an unknown operator set")
	}
	previous, _ := getRow[*RuleRecord](c.View, TableRules, ruleRowKey(r.Name, r.Number-1))
	approved, err := verifyRuleChange(operators.Set, previous, r.Open, r.Approvals)
	if err != nil {
		return err
	}
	return expect(sameEncoding(approved, r), "the rule is not the approved one")
}

func checkCeremony(c *Ceremony) *Error {
	request, err := parseCeremonyRequest(c.Open)
	if err != nil {
		return err
	}
	matches := request.Ceremony == c.ID && request.Kind == c.Kind && HashCeremonyRequest(c.Open) == c.Hash
	return cmp.Or(
		expect(matches, "the ceremony does not match its request"),
		expect(isPlainText(c.Detail), "the ceremony's outcome has control characters"),
	)
}

func (c *stateChecker) checkKey(key *Key) *Error {
	isSupported := SupportsKeyType(c.View, key.Type) && key.Usage.isSubsetOf(SupportedVerbs(key.Type))
	return cmp.Or(
		ValidateKeyName(key.Name),
		expect(isSupported, "the key's type or usage is invalid"),
		expect(max(key.Newest, key.Reserved) <= MaxKeyVersionNumber, "the key's version numbers are too high"),
		c.checkVersionExists(key.ID, key.Newest),
		validateLabels(key.Labels),
		key.Policy.validate(),
	)
}

func (c *stateChecker) checkVersionExists(id KeyID, n uint64) *Error {
	_, ok := c.tables.find(TableVersions, byPrimaryKey, versionRowKey(id, n))
	return expect(ok, "the row refers to a key version that does not exist")
}

func (c *stateChecker) checkVersion(version *Version) *Error {
	key, ok := c.KeyByID(version.Key)
	if !ok || version.N == 0 || version.N > key.Newest {
		return refuse(BadRequest, "the version has no key, or its number is out of the key's range")
	}
	// A tombstone makes the devices erase the version.
	_, hasTombstone := c.tables.find(TableTombstones, byPrimaryKey, version.primaryKey())
	live, material := version.State.Live(), &version.Material
	switch {
	case version.State < Enabled || version.State > DestroyedExcept:
		return refuse(BadRequest, "the version's state is unknown")
	case live == hasTombstone || live != (len(material.Blob) > 0):
		return refuse(BadRequest, "the version is %s, which contradicts its wrapped key or tombstone", version.State)
	case !live:
		return nil
	case version.State == Pending && version.Before != Enabled && version.Before != Disabled:
		return refuse(BadRequest, "the pending deletion cannot be cancelled")
	case version.DeleteWait < 0 || version.DeleteWait > MaxDeleteWait.Milliseconds():
		return refuse(BadRequest, "the waiting period of the deletion is out of range")
	case len(material.Blob) > MaxBlobBytes || material.BlobKind == "":
		return refuse(BadRequest, "the wrapped key is too long, or its format is not specified")
	}
	if imported := version.Imported; imported != nil {
		if err := cmp.Or(imported.validate(key.Type), validateTime(imported.Created)); err != nil {
			return err
		}
	}
	return cmp.Or(
		material.validateIdentity(key.Type),
		validateTexts(material.BlobKind, material.Serial, version.Weak, version.Mark),
	)
}

func (c *stateChecker) checkAttestation(a *Attestation) *Error {
	c.issuerRefs[string(a.Issuers)]++
	command := KeyAttest{Format: a.Format, Statement: a.Statement}
	if chain, ok := getRow[*IssuerChain](c.View, TableIssuers, string(a.Issuers)); ok && len(chain.Certificates) == 1 {
		command.Chain = chain.Certificates[0]
	}
	return cmp.Or(c.checkVersionExists(a.Key, a.N), command.Validate())
}

// checkIssuerRefs compares the reference counts of the issuer chains with the references that checkRow has counted.
func (c *stateChecker) checkIssuerRefs() *Error {
	delete(c.issuerRefs, "") // certificates without issuers
	for chain := range scanRows[*IssuerChain](c.View, TableIssuers, byPrimaryKey, fromFirstRow) {
		if chain.RefCount != c.issuerRefs[chain.primaryKey()] {
			return refuse(BadRequest, "the issuer chain %v has a wrong reference count", chain.Hash)
		}
		delete(c.issuerRefs, chain.primaryKey())
	}
	return expect(len(c.issuerRefs) == 0, "an issuer chain is missing")
}

// checkAuditChain checks that the retained audit records lead to the head, on which [View.Contains] relies.
func (c *stateChecker) checkAuditChain() *Error {
	retained := min(c.meta.AuditSeq, MaxAuditRecords)
	oldest, ok := getRow[*AuditRecord](c.View, TableAudit, uint64Key(c.meta.AuditSeq-retained+1))
	if !ok || c.meta.Counts[TableAudit] != retained {
		return refuse(BadRequest, "audit records are missing")
	}
	head, err := VerifyAuditChain(oldest.Previous, c.Audit(0 /* from the oldest */))
	return expect(err == nil && head == c.meta.AuditHead, "the audit records do not form a chain that ends at the head")
}
