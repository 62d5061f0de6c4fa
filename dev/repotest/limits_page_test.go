package repotest

import (
	"fmt"
	"go/ast"
	"go/constant"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/testpage"
)

// limit is a row of docs/reference/all-limits.md. A row without a constant is a heading.
type limit struct {
	constant string // FOLDER.NAME
	unit     func(int64) string
	what     string
	beyond   string
}

const (
	badRequest = "`bad_request`"
	tooMany    = "`too_many`"
	tooLarge   = "`too_large`"
	forgotten  = "the oldest are discarded"
)

var limits = []limit{
	{what: "Keys"},
	{"fsm.MaxKeys", count, "keys in a cluster, excluding destroyed keys", tooMany + "; delete some"},
	{"fsm.MaxVersionsPerKey", count, "versions of a key, excluding destroyed versions", tooMany + "; delete old ones"},
	{"fsm.MaxKeyVersionNumber", count, "version number of a key", tooMany + "; create a key with another name"},
	{"fsm.MaxEncryptions", count, "encryptions with one version of an AES key", "`wrong_state`; rotate the key"},
	{"fsm.MaxKeyNameLen", size, "name of a key, or a prefix", badRequest},
	{"fsm.MaxLabels", count, "labels of a key", tooMany},
	{"fsm.MaxLabelKeyLen", size, "name of a label", badRequest},
	{"fsm.MaxLabelValueLen", size, "value of a label", badRequest},
	{"fsm.MaxMarkLen", size, "mark of a disabled version", badRequest},
	{"fsm.MaxKeyClients", count, "clients that a key is restricted to", tooMany},
	{"fsm.MaxChainCertificates", count, "certificates of one key version", tooLarge},
	{"fsm.MaxChainBytes", size, "total size of a key version's certificates", tooLarge},
	{"fsm.MaxAttestationBytes", size, "attestation statement, or its certificate chain", "the attestation stays in the node's data directory"},
	{"hsm/cvc.maxChain", count, "certificates in an attestation's chain", "the attestation is invalid"},
	{"cmd/nodectl/internal/keycmd.maxAttestFileSize", size, "root or bundle for `key attest`", "the file is refused"},
	{"fsm.MaxAttestations", count, "attestations of one key version, excluding the one from the member that created it", tooMany},
	{"fsm.MaxAttestationsPerMember", count, "attestations of an imported version that are added through one member", tooMany},
	{"internal/pki/certs.MaxFile", size, "certificate file or certificate request file", "the file is refused"},
	{"internal/pki/certs.maxSlowLinks", count, "Brainpool, secp256k1 or P-192 signatures checked while ordering a certificate chain",
		"the certificates are refused"},
	{"node/transit.maxCertificates", count, "distinct certificates in Transit's `set-certificate`", "status 400"},
	{"internal/pki/crl.MaxFile", size, "CRL file or `index.txt`", "the file is refused"},
	{"internal/pki/crl.MaxEntries", count, "entries in a CRL (with Ed25519, the limit on the message to sign also applies)",
		"the CRL is refused"},
	{"fsm.MaxRevocations", count, "recorded revocations of one key", tooMany},
	{"fsm.MaxRevocationBytes", size, "entry of a CRL", badRequest},
	{"fsm.MaxCRLExtensionsBytes", size, "extensions of a CRL", badRequest},
	{"fsm.MaxIssuedCertificates", count, "recorded certificates of one key", "issuing is refused, but not revoking"},
	{"fsm.MaxIssuedNamesLen", size, "names in the record of a certificate", "further names are not recorded"},
	{"node/api.MaxSignedBody", size, "body of a request that records a certificate or CRL", "status 413"},
	{"node/cluster/keyread.MaxFile", size, "private key file", "the file is refused"},
	{"fsm.MaxImportKeys", count, "private keys in one import", "`nodectl` opens another ceremony"},
	{"fsm.MaxRotationInterval", duration, "time between two scheduled rotations", badRequest},
	{"fsm.MaxBlobBytes", size, "wrapped key", badRequest},
	{"hsm/keyblob.MaxFile", size, "wrapped-key file", "the file is refused"},
	{"fsm.MaxDeleteWait", duration, "waiting period of a deletion", badRequest},

	{what: "Requests"},
	{"node/api.MaxBody", size, "body of a request", tooLarge},
	{"node/api.MaxMessage", size, "plaintext, additional data, MAC input, or message to sign with Ed25519 or ML-DSA",
		tooLarge + "; sign a digest, or use [envelope encryption](../integration/go-client.md)"},
	{"node/api.MaxCiphertext", size, "ciphertext", tooLarge},
	{"node/api.MaxInputs", count, "inputs or items in one request", badRequest},
	{"node/api.MaxRandom", size, "random bytes in one request", badRequest},
	{"node/api.MaxPage", count, "entries on one page of a list", badRequest + "; request the next page"},
	{"node/api.MaxPageBytes", size, "keys on one page, as JSON", "the page ends early, and indicates where the next one starts"},
	{"node/api.MaxSecret", size, "secret that is entered at a node", "it is refused"},
	{"node/api.MaxProfileSeconds", count, "seconds of a CPU profile", badRequest},
	{"node/api.MaxWait", duration, "time that one request waits for a ceremony to change", badRequest + "; repeat the request to wait longer"},
	{"node/api.MaxApprovalWait", duration, "time that one request waits for approvals", badRequest + "; repeat the request to wait longer"},
	{"fsm.MaxCommandBytes", size, "one change, as encoded for the log", "it is refused"},
	{"fsm.MaxRetainedRequests", count, "stored request IDs of changes", forgotten + "; a retry with a discarded ID counts as a new change"},
	{"node/transit.MaxBody", size, "body of a request to the agent's [Vault API](../integration/agent-vault.md)", "HTTP status 413"},

	{what: "The [Transit port](../integration/transit.md#limits-of-the-port) of a node"},
	{"transport.maxUnauthenticatedConns", count, "unauthenticated connections (one address may use half)",
		"up to the same number wait, and the oldest connections are closed within a second to admit them"},
	{"transport.maxAuthenticatedConns", count, "connections authenticated by a token (one client may use half)",
		"an idle connection is closed; if none is idle, HTTP status 503"},
	{"node/internal/transitport.maxHeaderBytes", size, "header of a request, with a margin of 4 KiB", "HTTP status 431"},
	{"node/transit.MaxOpenBody", size, "body of a request that needs no token", "HTTP status 413"},
	{"node/transit.MaxBody", size, "body of any other request", "HTTP status 413"},
	{"node/internal/transitport.maxInFlightBytes", size, "total size of concurrent request bodies above 20 KiB (one client may use half)",
		"the request waits five seconds, then fails with HTTP status 503"},
	{"node/internal/transitport.headerTimeout", duration, "time for a handshake, or a header", "the connection is closed"},
	{"node/internal/transitport.readTimeout", duration, "time to send a request", "the connection is closed"},
	{"node/internal/transitport.idleTimeout", duration, "time between two requests", "the connection is closed"},
	{"node/internal/login.maxJWTSize", size, "JWT of a login", "HTTP status 403"},
	{"node/internal/login.loginBurst", count, "logins to one role in a burst", "HTTP status 429"},
	{"node/internal/login.maxSetSize", size, "JWK set of an issuer", "the fetch fails"},
	{"internal/keys/issuerkeys.MaxSet", count, "keys in a JWK set", "the fetch fails"},
	{"node/internal/login.fetchTimeout", duration, "time to fetch a JWK set", "the fetch fails"},

	{what: "Members"},
	{"fsm.MaxVoters", count, "voting members", "a further member is not promoted"},
	{"fsm.MaxNonvoters", count, "non-voting members", tooMany},
	{"fsm.MaxShortNameLen", size, "name of a member, client, operator or join token", "it is refused"},
	{"fsm.MaxAddressLen", size, "address of a member", "it is refused"},
	{"fsm.MaxJoinTokens", count, "join tokens that have not expired", tooMany + "; remove one"},
	{"fsm.MaxJoinTokenTTL", duration, "lifetime of a join token", badRequest},
	{"fsm.MaxRemovedMembers", count, "records of removed members", forgotten},
	{"fsm.MaxFormerDevices", count, "listed former devices, which left the cluster with the DKEK", "further devices are counted and audited, but not listed"},
	{"fsm.MaxFormerDevicesPerMember", count, "listed former devices of one member", "further devices are counted and audited, but not listed"},
	{"fsm.MaxOnlyCopiesLen", size, "the names of the objects that exist only in one device", "further objects are counted, but not listed"},
	{"fsm.MaxStaleFor", duration, "`stale-for` of the [policy](../tasks/operators.md#change-the-policy)", badRequest},

	{what: "Operators and clients"},
	{"fsm.MaxOperators", count, "operators", badRequest},
	{"fsm.MaxOperatorChanges", count, "changes to the operators or the policy in the cluster's lifetime", tooMany + "; the count never goes down"},
	{"node/client.signTimeout", duration, "wait for a signature from [ssh-agent](access.md#keys-in-ssh-agent)", "the command fails"},
	{"fsm.MaxDeviceCommandTTL", duration, "lifetime of a device command that an operator has signed",
		badRequest + "; check the [clocks](../repair/repair-start.md#correct-a-clock)"},
	{"fsm.MaxClients", count, "clients", tooMany + "; remove one"},
	{"fsm.MaxClientPrefixes", count, "prefixes of a client", tooMany},
	{"fsm.MaxUseLimits", count, "[rate limits and hours](../tasks/clients.md#rate-limits-and-hours) of a client", tooMany},
	{"fsm.MaxUseCount", count, "operations that a rate limit allows per period", badRequest},
	{"fsm.MaxUsePeriod", duration, "period of a rate limit", badRequest},
	{"fsm.MaxClientTTL", duration, "`--valid-for` of a client", badRequest},
	{"fsm.MaxLoginClaims", count, "claims that a login requires", badRequest},
	{"fsm.MaxLoginValues", count, "total values and patterns in a login's claims", badRequest},
	{"fsm.MaxSessionSeconds", func(n int64) string { return duration(n * 1e9) }, "`--session-length` of a login (at least a minute)", badRequest},
	{"fsm.MaxLoginKeys", count, "pinned keys of an issuer", badRequest},
	{"fsm.MaxLoginKeySize", size, "one pinned key of an issuer", badRequest},
	{"fsm.MaxRebuiltFrom", count, "former clusters whose tokens can work in a new cluster", badRequest},
	{"cmd/nodectl/internal/applycmd.MaxBytes", size, "[file of clients, keys and rules](../tasks/apply.md)", "it is refused"},
	{"cmd/nodectl/internal/applycmd.MaxSeparators", count, "commas, colons, brackets and list items in that file", "it is refused"},
	{"cmd/nodectl/internal/applycmd.MaxDepth", count, "levels of nesting in that file", "it is refused"},

	{what: "Ceremonies and approvals"},
	{"fsm.MaxOpenCeremonies", count, "open ceremonies, excluding those for key operations and changes to the operators", tooMany + "; deny one"},
	{"fsm.MaxCeremonyTTL", duration, "lifetime of a ceremony or an approval", badRequest},
	{"fsm.MaxReasonLen", size, "reason for a ceremony or a denial", badRequest},
	{"fsm.MaxNotLost", count, "devices that a ceremony declares not lost", badRequest},
	{"fsm.MaxShortTextLen", size, "purpose of a ceremony", badRequest},
	{"fsm.MaxRetainedCeremonies", count, "stored ceremonies", "old, closed ceremonies are discarded"},
	{"fsm.MaxRecipients", count, "nodes that receive shares in one ceremony, to provision or test a device", badRequest},
	{"fsm.MaxDrillSample", count, "keys in the sample of a drill", badRequest},
	{"fsm.MaxKeyUsesPerApproval", count, "operations that one approval permits", badRequest},
	{"fsm.MaxOpenKeyUsesPerCaller", count, "open approval requests from one caller", tooMany + "; use or deny some"},
	{"fsm.MaxOpenPermitsPerCaller", count, "pending dual-control changes from one caller", tooMany + "; complete or deny some"},
	{"fsm.MaxOpenNonOperatorPermits", count, "pending dual-control changes from all callers other than operators", tooMany + "; complete or deny some"},
	{"fsm.MaxOpenKeyUses", count, "open approval requests from all callers", tooMany + "; other ceremonies can still be opened"},
	{"internal/pki/tobesigned.MaxSize", size, "[bytes to be signed](access.md#see-what-is-signed) that approvers see", "they see only the digest"},
	{"fsm.MaxRuleChanges", count, "changes to [approval rules](../tasks/approvals.md) in the cluster's lifetime", tooMany + "; the count never goes down"},

	{what: "Plans"},
	{"node/api.MaxPlan", size, "document of a plan", tooLarge},
	{"node/api.MaxPlansPerCaller", count, "plans that a node stores for one operator or approver",
		"the caller's oldest plan is discarded, starting with plans that have ended"},
	{"node/api.PlanRetention", duration, "time that a node retains a plan after its last progress report", "the plan is discarded"},
	{"node/api.MaxPlanApprovers", count, "approver clients of a plan", badRequest},
	{"node/api.MaxPlanReport", size, "detail or signature in a report about a plan", badRequest},

	{what: "The DKEK"},
	{"dkek.MaxHolders", count, "nodes with a share, or people in an [escrow](../tasks/escrow.md)", "the ceremony is refused; specify fewer"},
	{"dkek.MaxPersonNameLen", size, "name of a person in an escrow", "it is refused"},
	{"fsm.MaxShareFiles", count, "share files entered on one node in an [import](../tasks/existing-card.md)", badRequest},
	{"fsm.MaxRetainedSharings", count, "stored sharings (divisions of the DKEK into shares)", "old sharings that are not current are discarded"},

	{what: "Devices"},
	{"hsm/soft.MaxSlots", count, "key versions in a software device, unless `slots` sets a lower limit", deviceFull},
	{"hsm/smartcard.maxSlots", count, "key versions in a SmartCard-HSM, if its memory suffices", deviceFull},
	{"hsm/pkcs11.MaxSlots", count, "key versions in a PKCS#11 token, if its memory suffices", deviceFull},
	{"hsm/smartcard.maxSeal", size, "input of AES-GCM in a SmartCard-HSM", tooLarge + ", unless another device accepts the input"},
	{"hsm/smartcard.maxCMAC", size, "input of a MAC in a SmartCard-HSM", tooLarge + ", unless another device accepts the input"},
	{"node/internal/httpapi.maxQuarantined", count, "listed quarantined objects", "the rest are only counted; a forwarded request lists fewer"},
	{"hsm.MaxPIN", size, "user [PIN](../tasks/pins.md), unless the device has its own rules", "it is refused"},
	{"hsm.MaxLabel", size, "label of a key in a device", "a longer name is shortened in the device"},

	{what: "Audit records"},
	{"fsm.MaxAuditRecords", count, "records of changes in the replicated state", forgotten + "; [sinks](../tasks/audit.md) retain them"},
	{"fsm.MaxAuditDetailLen", size, "`detail` of a change record", "the other [facts](audit-records.md) follow in further records"},
	{"fsm.MaxAuditDetailJSONLen", size, "`detail` of a change record, encoded as ASCII JSON", "the other facts follow in further records"},
	{"node/internal/audit.maxSearched", count, "records that one request searches", "the page ends early, and indicates where the next one starts"},
	{"node/internal/audit.maxBacklog", count, "records of key operations queued for a sink", "a best-effort sink loses the oldest"},
}

const deviceFull = "a key is evicted from the device, and reloaded from its wrapped copy when needed"

// internalLimits bound what only nodes make, or are implied by a limit in the table.
var internalLimits = []string{
	"fsm.MaxAborts", "fsm.MaxBatchItems", "fsm.MaxBlobKinds",
	"fsm.MaxCeremonyRequestBytes", "fsm.MaxDeviceCertBytes", "fsm.MaxDeviceReports", "fsm.MaxDeviceReportsPerNode",
	"fsm.MaxErrorMessageLen", "fsm.MaxIncarnation", "fsm.MaxMemberChanges",
	"fsm.MaxPublicKeyBytes", "fsm.MaxSignatureBytes", "fsm.MaxSnapshotRowBytes", "hsm.MaxRandom",
	"hsm.MaxTag", "node/api.MaxAttached",
}

func TestReferenceOfLimits(t *testing.T) {
	packages := constants{}
	rows := [][]string{{"limit", "maximum", "when exceeded"}}
	for _, l := range limits {
		if l.constant == "" {
			rows = append(rows, []string{"**" + l.what + "**", "", ""})
			continue
		}
		rows = append(rows, []string{l.what, l.unit(packages.value(t, l.constant)), l.beyond})
	}
	testpage.Check(t, "all-limits.md", "limits", testpage.Table(rows))

	for _, folder := range []string{"fsm", "node/api", "dkek", "hsm"} {
		for _, name := range packages.of(t, folder).Names() {
			full := folder + "." + name
			listed := slices.ContainsFunc(limits, func(l limit) bool { return l.constant == full })
			if strings.HasPrefix(name, "Max") && listed == slices.Contains(internalLimits, full) {
				t.Errorf("%s must be in either limits or internalLimits", full)
			}
		}
	}
}

// constants has the constants of packages by their folders. They are read from the source, since some
// are not exported.
type constants map[string]*types.Scope

func (c constants) value(t *testing.T, name string) int64 {
	t.Helper()
	folder, short, _ := strings.Cut(name, ".")
	if found, ok := c.of(t, folder).Lookup(short).(*types.Const); ok {
		if value, exact := constant.Int64Val(constant.ToInt(found.Val())); exact {
			return value
		}
	}
	t.Fatalf("%s is no integer constant, or needs another package than time", name)
	return 0
}

func (c constants) of(t *testing.T, folder string) *types.Scope {
	t.Helper()
	if c[folder] != nil {
		return c[folder]
	}
	paths, err := filepath.Glob(filepath.Join(root, folder, "*.go"))
	if err != nil || len(paths) == 0 {
		t.Fatalf("%s has no Go files: %v", folder, err)
	}
	set := token.NewFileSet()
	var files []*ast.File
	for _, path := range slices.DeleteFunc(paths, func(path string) bool { return strings.HasSuffix(path, "_test.go") }) {
		file, err := parser.ParseFile(set, path, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		file.Decls = slices.DeleteFunc(file.Decls, func(d ast.Decl) bool {
			g, ok := d.(*ast.GenDecl)
			return !ok || g.Tok != token.CONST && g.Tok != token.IMPORT
		})
		files = append(files, file)
	}
	// Constants that need what was left out have errors, and no value.
	config := types.Config{Importer: importerFunc(unitsOfTime), Error: func(error) {}}
	checked, _ := config.Check(folder, set, files, nil)
	c[folder] = checked.Scope()
	return c[folder]
}

// unitsOfTime imports only package time, with only its units. Compiling the real imports would take seconds.
func unitsOfTime(path string) (*types.Package, error) {
	if path != "time" {
		return nil, fmt.Errorf("%s is not read", path)
	}
	p := types.NewPackage(path, path)
	for name, unit := range map[string]time.Duration{"Second": time.Second, "Minute": time.Minute, "Hour": time.Hour} {
		p.Scope().Insert(types.NewConst(token.NoPos, p, name, types.Typ[types.Int64], constant.MakeInt64(int64(unit))))
	}
	p.MarkComplete()
	return p, nil
}

func count(n int64) string {
	if n < 1000 {
		return strconv.FormatInt(n, 10)
	}
	return fmt.Sprintf("%s,%03d", count(n/1000), n%1000)
}

func size(n int64) string {
	switch {
	case n%(1<<20) == 0:
		return count(n>>20) + " MiB"
	case n%(1<<10) == 0:
		return count(n>>10) + " KiB"
	}
	return count(n) + " bytes"
}

func duration(n int64) string {
	const day = 24 * time.Hour
	switch d := time.Duration(n); {
	case d > day && d%day == 0:
		return count(int64(d/day)) + " days"
	case d%time.Hour == 0:
		return count(int64(d/time.Hour)) + " h"
	default:
		return fmt.Sprint(d.Seconds(), " s")
	}
}
