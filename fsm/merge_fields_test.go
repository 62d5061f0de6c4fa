package fsm

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// A mergeRule specifies what Merge does with a table, or with a struct inside its rows.
type mergeRule struct {
	rows   string // "base's": none is added or removed; "adds": none is removed; or "both"
	kept   string // the fields that retain the base's value
	merged string // the fields that the evidence can change
}

// mergeRules must list every field. Before you list a new one as kept, consider a restore from an older backup with a
// newer state as evidence: if the field restricts access or protects key material, it must be merged.
var mergeRules = map[reflect.Type]mergeRule{
	reflect.TypeFor[Cluster](): {"base's", "ID Name Incarnation Hosted RebuiltFrom TimeReset Settled IndexOffset",
		"Version Policy Operators Epoch Attempt Proven ReshareDue Changes RewrapDue Replaced Origin VersionFloor RekeyDue"},
	reflect.TypeFor[Member](): {"both", "ID Name Addr Voter ReadsTo Added Invited Device Share SealKept Emptied Settings",
		"Public Fingerprint Former"},
	reflect.TypeFor[Removed]():      {"adds", "ID Name Fingerprint Addr Index Time Reason", ""},
	reflect.TypeFor[MemberChange](): {"adds", "Number Index Action Node Fingerprint Public Signed", ""},
	reflect.TypeFor[Token]():        {"both", "Fingerprint Name Expires Index Made", ""}, // StartIncarnation removes all
	reflect.TypeFor[Client](): {"both", "Fingerprint Name Role Index Acts Public Auth",
		"Prefixes Verbs Limits Login Ends EndSet FirstLogin Shortenings"},
	reflect.TypeFor[OperatorSetRecord](): {"adds", "Number Previous Digest Set Policy Open Approvals", ""},
	reflect.TypeFor[SharingRow](): {"base's", "Plan Ceremony Dealings Signed Hash KCV Acks Reports Acked Erased",
		"Status Proven"},
	reflect.TypeFor[Ceremony](): {"adds", "ID Opened", "Kind Open Hash Signature Opener Time Expires Approvals Approved " +
		"Cited Denials Releases Reports Outcome Detail Closed ClosedAt Recipients Holders Files Dealings Used Objections"},
	reflect.TypeFor[Key](): {"adds", "ID Name Type Labels Created Recorded", "Usage Policy Legacy Newest Reserved"},
	// A destroyed version that is revived gets the whole row of the evidence. StartIncarnation clears Mark.
	reflect.TypeFor[Version](): {"adds", "Key N",
		"State Request Created DeleteAfter Before Material Imported Weak Adopted Mark Deleted Former Born DeleteWait"},
	reflect.TypeFor[Tombstone]():   {"both", "Key N Index Time Except", "Awaiting"},
	reflect.TypeFor[Coverage]():    {"base's", "Key N Holdings", ""},
	reflect.TypeFor[Aborted]():     {"both", "Request Node Index", ""},
	reflect.TypeFor[requestRow]():  {"base's", "ID Index Content Code Message Value", ""},
	reflect.TypeFor[AuditRecord](): {"adds", "Seq Index Time Actor Action Target Detail Previous Hash", ""},
	reflect.TypeFor[RuleRecord]():  {"adds", "Name Number Rule Open Approvals", ""},
	reflect.TypeFor[FormerDevice](): {"adds", "Serial",
		"Kind Node Name KCV Index Time Open Lost Kept OnlyCopies"},
	reflect.TypeFor[Certificate]():     {"adds", "Key N Leaf Issuers Expires Notice", ""},
	reflect.TypeFor[IssuerChain]():     {"adds", "Hash Certificates", "RefCount"},
	reflect.TypeFor[Schedule]():        {"adds", "Key Every", "Due"},
	reflect.TypeFor[Attestation]():     {"adds", "Key N Position Node Format Statement Issuers", ""},
	reflect.TypeFor[RemovedClient]():   {"adds", "Fingerprint Name Index", ""},
	reflect.TypeFor[inheritedBatch]():  {"base's", "Hash Records Final", ""},
	reflect.TypeFor[EncryptionCount](): {"adds", "Key N", "Count CountedAt HeldUntil"},
	// A key that is lost takes these rows with it, but only in a merge with an escrow's DKEK.
	reflect.TypeFor[CA]():                {"adds", "Key Age AgedAt", "Revision NumIssued NumRevoked"},
	reflect.TypeFor[IssuedCertificate](): {"adds", "Key", "N Facts DropAge"},
	reflect.TypeFor[Revocation]():        {"adds", "Key N", "Entry"},
	reflect.TypeFor[LastCRL]():           {"adds", "Key N", "Header"},

	// Merge examines these structs field by field, and takes all others as a whole.
	// For KeyOptions, the compiler requires a rule for each field in RestrictedBy.
	reflect.TypeFor[KeyPolicy](): {"", "", "KeyOptions Clients"},
	reflect.TypeFor[Material]():  {"", "Public BlobKind Check Maker Serial Incarnation", "Blob KCV"},
	reflect.TypeFor[Imported]():  {"", "Source Mark Created", "Wrapped"},
	reflect.TypeFor[UseLimit]():  {"", "Keys", "Count Seconds Hours"},
	reflect.TypeFor[LoginBinding](): {"", "Issuer Audience Claims ClaimPatterns JWKSURL DiscoveryURL",
		"Keys SessionSeconds"},
}

func TestEveryFieldHasARuleForMerging(t *testing.T) {
	for table := TableCluster; table <= lastTable; table++ {
		if mergeRules[reflect.TypeOf(newRow(table)).Elem()].rows == "" {
			t.Errorf("the table of %s has no rule for merging", table)
		}
	}
	for rowType, rule := range mergeRules {
		var fields []string
		for field := range rowType.Fields() {
			fields = append(fields, field.Name)
		}
		listed := strings.Fields(rule.kept + " " + rule.merged)
		if !slices.Equal(slices.Sorted(slices.Values(listed)), slices.Sorted(slices.Values(fields))) {
			t.Errorf("%s has the fields %v, but rules for merging %v", rowType, fields, listed)
		}
	}
}

// CheckMergeRules checks that merged differs from base only as mergeRules allows. That excludes a merge with an escrow's
// DKEK, which can remove versions.
func CheckMergeRules(base, merged *View) error {
	for table := TableCluster; table <= lastTable; table++ {
		rule := mergeRules[reflect.TypeOf(newRow(table)).Elem()]
		if rule.rows == "base's" && base.Count(table) != merged.Count(table) {
			return fmt.Errorf("the number of %s has changed", table)
		}
		for old := range scanRows[row](base, table, byPrimaryKey, fromFirstRow) {
			current, ok := getRow[row](merged, table, old.primaryKey())
			if !ok && rule.rows != "both" {
				return fmt.Errorf("%+v was removed", old)
			}
			if !ok {
				continue
			}
			for name := range strings.FieldsSeq(rule.kept) {
				field := func(r row) any { return reflect.ValueOf(r).Elem().FieldByName(name).Interface() }
				if !reflect.DeepEqual(field(old), field(current)) {
					return fmt.Errorf("%s of %+v became %v", name, old, field(current))
				}
			}
		}
	}
	return nil
}

// changedByIncarnation lists the fields that StartIncarnation may change if all members remain.
var changedByIncarnation = map[Table]string{
	TableCluster:     "Incarnation Version Epoch Attempt VersionFloor Settled",
	TableCeremonies:  "Outcome Detail Closed ClosedAt",
	TableKeys:        "Reserved",
	TableVersions:    "Mark DeleteAfter DeleteWait",
	TableSchedules:   "Due",
	TableEncryptions: "HeldUntil",
}

// CheckIncarnationRules checks that restored has every row of state but the join tokens and aborted requests, and that
// only the fields in changedByIncarnation differ.
func CheckIncarnationRules(state, restored *View) error {
	for table := TableCluster; table <= lastTable; table++ {
		if table == TableTokens || table == TableAborts {
			continue
		}
		for old := range scanRows[row](state, table, byPrimaryKey, fromFirstRow) {
			current, ok := getRow[row](restored, table, old.primaryKey())
			if !ok {
				return fmt.Errorf("%+v was removed", old)
			}
			for field, value := range reflect.ValueOf(old).Elem().Fields() {
				mayChange := slices.Contains(strings.Fields(changedByIncarnation[table]), field.Name)
				if !mayChange && !reflect.DeepEqual(value.Interface(), reflect.ValueOf(current).Elem().FieldByName(field.Name).Interface()) {
					return fmt.Errorf("%s of %+v has changed", field.Name, old)
				}
			}
		}
	}
	return nil
}

// MachineAt returns a new machine with the given state.
func MachineAt(v *View) *Machine {
	m := New()
	m.view.Store(v)
	return m
}

// LimitsAtLeastAsStrict is for the properties of Merge.
var LimitsAtLeastAsStrict = limitsAtLeastAsStrict

// DifferingTables returns the tables whose rows differ between a and b.
func DifferingTables(a, b *View) (tables []Table) {
	for table := TableCluster; table <= lastTable; table++ {
		if a.meta.Sums[table] != b.meta.Sums[table] {
			tables = append(tables, table)
		}
	}
	return tables
}

// WithCA returns v with the given summary of a CA's records.
func WithCA(v *View, ca CA) *View {
	t := newTxn(v, v.Index(), Command{})
	t.putRow(&ca)
	return t.commit()
}
