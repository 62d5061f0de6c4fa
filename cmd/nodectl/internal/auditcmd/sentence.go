package auditcmd

import (
	"cmp"
	"fmt"
	"io"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/text/subject"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// A Sentence describes an audit record for people, in nodectl audit and the console. Its fields contain untrusted
// text, which must be sanitised for display.
type Sentence struct {
	Who    string `json:"who"`              // such as "alice"
	What   string `json:"what"`             // such as "added client web"
	Reason string `json:"reason,omitempty"` // free text, which is displayed in quotation marks
}

// String returns the sentence as one line that is safe to print on a terminal.
func (s Sentence) String() string {
	line := api.OneLine(s.Who + " " + s.What)
	if s.Reason != "" {
		line += " (" + strconv.Quote(s.Reason) + ")"
	}
	return line
}

// Describe returns the sentence for r. nodeName is the name of r.Node, for old records that do not store it.
func Describe(r api.AuditRecord, nodeName string, approvers Approvers) Sentence {
	fact := func(name string) string { return subject.Value(r.Detail, name) }
	text, facts := r.Subject()
	phrase, known := phrases[r.Action]
	if !known {
		phrase = "performed " + r.Action + " $"
	}
	node := "node " + cmp.Or(fact(subject.NodeName), nodeName)
	s := Sentence{
		Who:    cmp.Or(fact(subject.ActorName), words.ShortID(r.Actor), node),
		What:   strings.TrimSpace(strings.Replace(phrase, "$", describeTarget(r.Target, fact), 1)),
		Reason: fact("reason"),
	}
	if fact("actor_role") == "member" {
		s.Who = "node " + s.Who
	}
	if what, ok := strings.CutSuffix(s.What, " on "+s.Who); ok && strings.HasPrefix(r.Action, "device.") {
		s.What = what // the node reports on its own device
	}
	switch {
	case r.Action == "version.raise" && fact("command_version") != "":
		s.What += " (command version " + fact("command_version") + ")"
	case r.Action == "ceremony.open": // a node opens a ceremony on behalf of its requester
		s.Who = cmp.Or(fingerprintSuffix.ReplaceAllString(fact("asker"), ""), s.Who)
	case r.Action == "ceremony.approve": // the text names the signer, who need not have submitted the approval
		s.Who, s.Reason = cmp.Or(text, s.Who), ""
	case r.Action == "ceremony.close": // the text is the outcome, followed by its cause
		outcome, cause, _ := strings.Cut(text, " ")
		s.What += ": " + cmp.Or(outcomes[outcome], strings.ToUpper(outcome))
		s.Reason = cause
	case r.Action == "key.delete":
		var millis int64
		if _, err := fmt.Sscanf(text, "after %d ms", &millis); err == nil {
			s.What += " after " + words.Duration(time.Duration(millis)*time.Millisecond)
		}
	case !known || facts == nil, r.Action == "token.remove", r.Action == "client.remove",
		strings.HasPrefix(r.Action, "certificate."):
		s.Reason = cmp.Or(text, s.Reason) // only the text explains these records
	case fact("ceremony_kind") != "": // "reason" is the requester's, and must not be attributed to the actor
		s.Reason = fact("denial_reason")
		s.Who = cmp.Or(fingerprintSuffix.ReplaceAllString(fact("denied_by"), ""), s.Who)
	}
	if names := approvers[r.Index]; names != nil && canHaveApprovers(r) {
		s.What += ", approved by " + strings.Join(names, ", ")
	}
	return s
}

// fingerprintSuffix matches the end of a fact of the form NAME:FINGERPRINT.
var fingerprintSuffix = regexp.MustCompile(`:[0-9a-f]+$`)

// describeTarget returns target or, if target is a ceremony, its kind, short ID and purpose.
func describeTarget(target string, fact func(name string) string) string {
	kind, key, use := fact("ceremony_kind"), fact("key"), fact("use")
	if kind == "" || fact("ceremony") != target {
		return target
	}
	title := fmt.Sprintf("%s ceremony %.8s", kind, target)
	switch {
	case kind == "govern":
		return title + " to change the operators or the policy"
	case fact("change") != "":
		return title + " to " + fact("change")
	case key == "":
		return title
	case use == "":
		return title + " for key " + key
	case use == "enable" || use == "delete":
		return title + " to " + use + " key " + key
	}
	return title + " to " + use + " with key " + key
}

// printSentences prints one sentence for each record.
func printSentences(w io.Writer, records []api.AuditRecord, findApprovers func() Approvers) {
	approvers := findApprovers()
	cli.Header(w, "SEQ", "TIME", cli.Column{Name: "EVENT", ID: true})
	for _, r := range records {
		cli.Row(w, r.Seq, words.Time(r.At), Describe(r, words.ShortID(r.Node), approvers))
	}
}

// outcomes rewords some outcomes of ceremonies. All but success are shown in capitals, so that they stand out.
var outcomes = map[string]string{"success": "succeeded", "void": "CANCELLED", "unproven": "NOT VERIFIED"}

// phrases maps each audit action to its description, in which $ stands for the record's target.
var phrases = map[string]string{
	"audit.more":             "(more fields of an earlier record)",
	"ceremony.approve":       "approved $",
	"ceremony.close":         "ended $",
	"ceremony.deny":          "denied $",
	"ceremony.follow":        "reapplied the change of operators from $",
	"ceremony.open":          "requested $",
	"certificate.hold":       "put certificates of key $ on hold",
	"certificate.issue":      "issued a certificate with key $",
	"certificate.release":    "lifted the hold on certificates of key $",
	"certificate.revoke":     "revoked certificates of key $",
	"crl.issue":              "signed a CRL with key $",
	"client.accept":          "accepted client $",
	"client.add":             "added client $",
	"client.limit":           "limited client $",
	"client.remove":          "revoked client $",
	"client.set":             "changed the permissions of client $",
	"client.unlimit":         "removed a limit of client $",
	"cluster.inherit":        "changed the records inherited from the previous cluster",
	"cluster.init":           "created cluster $",
	"cluster.recover":        "recovered cluster $",
	"cluster.restore":        "restored cluster $",
	"dealing":                "distributed shares in $",
	"device.back":            "reported that a former device is back on node $",
	"device.change":          "reported a different device on node $",
	"device.erased":          "declared a device erased: $",
	"device.kept":            "declared a device kept: $",
	"device.lost":            "declared a device lost: $",
	"device.proof":           "verified the DKEK in its device in $",
	"device.unlisted":        "stopped listing a former device of node $",
	"device.wiped":           "wiped the device of node $",
	"dkek.drop":              "dropped the former DKEK",
	"dkek.replace":           "replaced the DKEK",
	"dkek.retire":            "retired the former DKEK",
	"dual.control.on":        "turned dual control on",
	"file.written":           "wrote a file in $",
	"key.abort":              "abandoned the creation of a key",
	"key.accept.deletion":    "accepted the deletion of key $",
	"key.attestation":        "stored an attestation for key $",
	"key.certificate":        "stored a certificate for key $",
	"key.certificate.remove": "removed the certificate of key $",
	"key.create":             "created key $",
	"key.decrypt":            "used an approval to decrypt with key $",
	"key.delete":             "scheduled the deletion of key $",
	"key.derive":             "used an approval to derive with key $",
	"key.destroy":            "destroyed key $",
	"key.destroy.except":     "stopped waiting for a node to destroy key $",
	"key.disable":            "disabled key $",
	"key.enable":             "enabled key $",
	"key.export":             "exported key $",
	"key.import":             "imported key $",
	"key.labels":             "changed the labels of key $",
	"key.mac":                "used an approval for a MAC with key $",
	"key.reserve":            "reserved versions of key $",
	"key.rotate":             "rotated a key to $",
	"key.rule":               "changed the approval rule of key $",
	"key.schedule":           "changed when key $ is rotated",
	"key.set":                "set the copies and clients of key $",
	"key.sign":               "used an approval to sign with key $",
	"key.undelete":           "cancelled the deletion of key $",
	"key.weak":               "marked key $ as weak",
	"member.add":             "added node $",
	"member.address":         "changed the address of node $",
	"member.promote":         "made node $ a voter",
	"member.remove":          "removed node $",
	"member.rotate-key":      "rotated the key of node $",
	"operator.add":           "added operator $",
	"operator.remove":        "removed operator $",
	"policy.change":          "changed the policy",
	"share.acknowledge":      "confirmed its share in $",
	"share.erase":            "erased an old share",
	"share.release":          "released a share in $",
	"sharing.proven":         "recorded that the new DKEK shares are verified",
	"time.reset":             "set the log time back to the clocks",
	"token.create":           "created join token $",
	"token.remove":           "removed join token $",
	"version.raise":          "enabled newer features in cluster $",
}
