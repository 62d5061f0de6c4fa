package hints_test

import (
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testpage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

var exits = [][]string{
	{"exit code", "meaning"},
	{strconv.Itoa(api.ExitDone), "the command succeeded"},
	{strconv.Itoa(api.ExitFailed), "the command failed"},
	{strconv.Itoa(api.ExitUsage), "the command line or the configuration is invalid"},
	{strconv.Itoa(api.ExitRetry), "try again later: the node is sealed or has no quorum, or no node responds"},
	{strconv.Itoa(api.ExitFinal), "`nodectl run` only: the node [refuses its data directory](../repair/repair-start.md), and systemd does not restart it"},
	{strconv.Itoa(api.ExitInvalid), "`nodectl key attest` only: the [attestation](../tasks/attestation.md) is invalid"},
	{strconv.Itoa(api.ExitAbsent), "`nodectl key attest` only: the key version has no attestation"},
	{strconv.Itoa(api.ExitDrift), "`nodectl apply` only, with `--diff` or if it has skipped changes: the cluster [differs from the file](../tasks/apply.md)"},
}

var meanings = map[api.Code]string{
	api.CodeBadRequest:      "the request is malformed, or a value is out of range",
	api.CodeConflict:        "the request is based on a state that has changed",
	api.CodeDecryption:      "the ciphertext cannot be decrypted",
	api.CodeDevice:          "the device failed or is missing",
	api.CodeExists:          "the name, address or key is already taken",
	api.CodeExpired:         "a ceremony, token or signed device command has expired",
	api.CodeForbidden:       "the caller does not have permission",
	api.CodeInternal:        "an unexpected error occurred in the node",
	api.CodeLimited:         "the client is over its [rate limit, or outside its permitted hours](../tasks/clients.md#rate-limits-and-hours)",
	api.CodeNoDKEK:          "the cluster or the device has no DKEK (device key encryption key) yet",
	api.CodeNoQuorum:        "the node cannot reach a quorum",
	api.CodeNotAllowed:      "the key's usage, the policy or an approval rule forbids the operation",
	api.CodeNotFound:        "the requested object does not exist",
	api.CodePINBlocked:      "the device's PIN is blocked",
	api.CodeSealed:          "the node is waiting for its seal secret or its device's PIN",
	api.CodeStale:           "the node has had no quorum for longer than the policy allows",
	api.CodeTimeout:         "the request timed out, and its outcome is unknown",
	api.CodeTooLarge:        "the request or its input is [too large](all-limits.md)",
	api.CodeTooMany:         "a [limit](all-limits.md) has been reached",
	api.CodeUnapproved:      "the operation does not have the [approvals](../tasks/approvals.md) that the key requires",
	api.CodeUnauthenticated: "the caller presented no key",
	api.CodeUnavailable:     "the node is stopping or overloaded, a required audit sink is failing, no node with the key responds, or a rekey is under way",
	api.CodeUnchanged:       "a request with `if_changed` would change nothing",
	api.CodeUnknownKind:     "a node runs a version that does not support the command",
	api.CodeUnsupported:     "the device does not support the operation",
	api.CodeWrongPIN:        "the device refused the PIN",
	api.CodeWrongState:      "the current state does not allow the operation, for example because the key is disabled",
}

// fields describes the JSON fields of [api.Error].
var fields = map[string]string{
	"code":                "one of the codes above",
	"message":             "a human-readable description of the failure",
	"hint":                "what to do next",
	"node":                "the name of the node that responded",
	"device":              "the kind and serial number of the affected device",
	"leader":              "the leader's API address, if the request must be sent to the leader",
	"tries_left":          "after a wrong PIN: how many tries are left",
	"retry_after_seconds": "with `limited`: how many seconds to wait before retrying",
	"holder":              "the name of the node whose share was invalid",
	"cause": "distinguishes some errors that share a code: `unknown_route`, `unknown_parameter`, `dkek_not_created`, `rebuilding`, " +
		"`starting`, `fenced`, `sink_missing`, `key_forbids` (for example, the key is restricted to other usages or clients), " +
		"`key_unchanged`, `last_copy` or `token_removed`",
	"no_cluster": "with `wrong_state`: the node has not joined a cluster yet, so try another node",
	"pending":    "with `unapproved`: the ID of the `ceremony`, its `approvals` so far, how many are `needed`, and its `seconds_left`",
}

func TestReferenceOfErrors(t *testing.T) {
	testpage.Check(t, "errors.md", "exits", testpage.Table(exits))

	rows := [][]string{{"code", "HTTP status", "exit code", "meaning", "what to do"}}
	for _, code := range slices.Sorted(slices.Values(api.Codes())) {
		if meanings[code] == "" {
			t.Errorf("the code %s needs a meaning in this file", code)
		}
		rows = append(rows, []string{
			testpage.Code(string(code)), strconv.Itoa(code.Status()), strconv.Itoa(code.Exit()), meanings[code], testpage.Text(hints.Default(code)),
		})
	}
	testpage.Check(t, "errors.md", "codes", testpage.Table(rows))

	rows = [][]string{{"field", "content"}}
	for _, field := range reflect.VisibleFields(reflect.TypeFor[api.Error]()) {
		name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		if fields[name] == "" {
			t.Errorf("the field %s of an error needs a description in this file", name)
		}
		rows = append(rows, []string{testpage.Code(name), fields[name]})
	}
	testpage.Check(t, "errors.md", "fields", testpage.Table(rows))
}
