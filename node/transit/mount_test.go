package transit_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/transit"
)

const transitEngine = `{"type":"transit"}`

func (h *holder) warns(what, body, words string) {
	h.Helper()
	if status, content := h.ask(what, body); status != 200 || !strings.Contains(fmt.Sprint(content["warnings"]), words) {
		h.Fatalf("%s %s: %d %v, want a warning with %q", what, body, status, content, words)
	}
}

func (h *holder) listsMounts(want string) {
	h.Helper()
	if got := strings.Join(slices.Sorted(maps.Keys(h.must("GET sys/mounts", ""))), " "); got != want {
		h.Errorf("mounts: %q, want %q", got, want)
	}
}

func TestMountSettings(t *testing.T) {
	t.Parallel()
	s := serve(t)
	h := holding(t, s, "")
	h.refuses("GET sys/mounts/a/b", "", 400, "No secret engine mount at a/b/")
	h.does("POST sys/mounts/a/b", // as Terraform sends it
		`{"type":"transit","description":"d","config":{"options":null,"default_lease_ttl":"3600s","max_lease_ttl":"0s","force_no_cache":false},`+
			`"local":false,"seal_wrap":true,"external_entropy_access":false,"options":{"convergent_encryption":"false"}}`)
	h.does("POST sys/mounts/hvac/", `{"type":"transit","description":null,"config":null,"options":null,"plugin_name":null,"local":false,"seal_wrap":false}`)
	h.refuses("POST sys/mounts/a/b", transitEngine, 400, "path is already in use at a/b/")
	h.does("POST sys/mounts/a/b/tune", `{"max_lease_ttl":"2h"}`)
	includes(t, h.must("GET sys/mounts/a/b", ""), `{"type":"transit","description":"d","seal_wrap":true,"options":{"convergent_encryption":"false"},
		"config":{"default_lease_ttl":3600,"max_lease_ttl":7200,"force_no_cache":false}}`)
	h.does("POST sys/mounts/a/b/tune", `{"description":"","default_lease_ttl":"system","options":{"convergent_encryption":""}}`)
	includes(t, h.must("GET sys/mounts/a/b/tune", ""), `{"description":"","default_lease_ttl":2764800,"max_lease_ttl":7200,"options":null}`)
	includes(t, h.must("GET sys/internal/ui/mounts/a/b/keys/app", ""), `{"path":"a/b/","type":"transit"}`)

	h.must("PUT db/keys/app", "")
	h.listsMounts("a/b/ db/ hvac/")
	includes(t, h.must("GET sys/mounts/db", ""), `{"key_prefix":"db/"}`)
	h.warns("POST sys/mounts/db", transitEngine, "already has keys under db/")
	team := holding(t, s, "", "X-Vault-Namespace: a")
	team.does("POST sys/mounts/c", transitEngine)
	team.listsMounts("b/ c/")

	for body, words := range map[string]string{
		`{}`: "type", `{"type":"kv"}`: "kv", `{"type":"transit","plugin_version":"v1.0.0"}`: "plugin_version",
		`{"type":"transit","config":{"audit_non_hmac_request_keys":["name"]}}`:  "audit_non_hmac_request_keys",
		`{"type":"transit","config":{"default_lease_ttl":9,"max_lease_ttl":8}}`: "default_lease_ttl",
		`{"type":"transit","config":{"listing_visibility":"loud"}}`:             "listing_visibility",
		`{"type":"transit","options":{"prefix":"db"}}`:                          "options.prefix",
		object("type", "transit", "description", strings.Repeat("x", 5000)):     "description",
	} {
		h.refuses("POST sys/mounts/new", body, 400, words)
	}
	h.refuses("POST sys/mounts/New", transitEngine, 400, "start with a lower-case letter")
	h.refuses("POST sys/mounts/sys", transitEngine, 400, "reserved")
	h.refuses("POST sys/mounts/new/tune", "", 400, "No secret engine mount")
	h.refuses("POST sys/mounts/db/tune", `{"options":{"prefix":"db/mount-aaaaaaaa"}}`, 400, "options.prefix")
	h.refuses("POST sys/remount", `{"from":"db","to":"new"}`, 400, "remount")
}

// An engine that is mounted again is empty, and the former keys stay in the cluster.
func TestUnmountKeepsKeys(t *testing.T) {
	t.Parallel()
	other := serve(t)
	config := transit.Config{Custodian: custodian.FromClient(other.cluster.Client()), State: t.TempDir()}
	h := ownerOf(t, config)
	h.does("DELETE sys/mounts/db", "")
	h.does("POST sys/mounts/db", transitEngine)
	h.does("DELETE sys/mounts/db", "")
	h.does("POST sys/mounts/db", transitEngine)
	h.must("PUT db/keys/app", "")
	first := object("ciphertext", h.must("PUT db/encrypt/app", object("plaintext", b64("first")))["ciphertext"])

	h.warns("DELETE sys/mounts/db", "", "No key was deleted")
	h.refuses("PUT db/decrypt/app", first, 404, "-options=prefix=db transit")
	h.refuses("GET sys/mounts/db", "", 400, "No secret engine mount")
	h.listsMounts("")
	other.must("PUT db/decrypt/app", first)

	h.warns("POST sys/mounts/db", transitEngine, "starts empty")
	h.refuses404(t, "LIST db/keys")
	includes(t, h.must("PUT db/keys/app", object("type", "aes128-gcm96")), `{"name":"app"}`)
	second := object("ciphertext", h.must("PUT db/encrypt/app", object("plaintext", b64("second")))["ciphertext"])
	h = ownerOf(t, config) // a restart
	h.must("PUT db/decrypt/app", second)
	h.listsMounts("db/")
	prefix := h.must("GET sys/mounts/db", "")["key_prefix"].(string)
	other.must("PUT "+prefix+"decrypt/app", second)

	h.warns("DELETE sys/mounts/db", "", prefix)
	h.listsMounts(prefix)
	h.does("POST sys/mounts/db", `{"type":"transit","options":{"prefix":"db"}}`)
	includes(t, h.must("PUT db/decrypt/app", first), object("plaintext", b64("first")))

	other.cluster.Members[0].Crash()
	h.refuses("DELETE sys/mounts/db", "", 503, "")
	h.must("GET sys/mounts/db", "")
}
