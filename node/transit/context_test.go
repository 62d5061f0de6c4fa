package transit_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/custodian"
	"github.com/keycustodian/keycustodian/node/transit"
)

// opens reports whether a ciphertext of db/app decrypts with a context and associated data.
func (s *served) opens(ciphertext any, context, associated string) bool {
	s.Helper()
	status, got := s.ask("PUT db/decrypt/app", object("ciphertext", ciphertext, "context", b64(context), "associated_data", b64(associated)))
	if status != 200 && status != 400 {
		s.Fatalf("%d %v", status, got)
	}
	return status == 200
}

// spy records the additional data of the last encryption.
type spy struct {
	custodian.Custodian
	additional string
}

func (s *spy) Encrypt(ctx context.Context, key string, plaintext, additional []byte) (api.EncryptResponse, error) {
	s.additional = string(additional)
	return s.Custodian.Encrypt(ctx, key, plaintext, additional)
}

func TestContextSeparatesTenants(t *testing.T) {
	t.Parallel()
	s := serve(t)
	custodian := &spy{Custodian: custodian.FromClient(s.cluster.Client())}
	s.Handler = transit.New(transit.Config{Custodian: custodian})
	s.must("PUT db/keys/app", "")
	pairs := [][2]string{{"", ""}, {"", "ab"}, {"a", "b"}, {"b", "a"}, {"ab", ""}, {"a", ""}, {"b", "b"}, {strings.Repeat("x", 300<<10), ""}}
	for i, sealed := range pairs {
		made := s.must("PUT db/encrypt/app", object("plaintext", "", "context", b64(sealed[0]), "associated_data", b64(sealed[1])))
		for j, sent := range pairs {
			want := i == j || (sealed[0] == "" && sealed[1] == sent[1])
			if s.opens(made["ciphertext"], sent[0], sent[1]) != want {
				t.Errorf("encrypted with %.9q, decrypted with %.9q: want success %t", sealed, sent, want)
			}
		}
	}

	// Neither the marker nor the bound form of the additional data is a way around the context.
	const marked = "vault:v1:WithContext1"
	unbound := s.must("PUT db/encrypt/app", object("plaintext", ""))["ciphertext"].(string)
	bound := s.must("PUT db/encrypt/app", object("plaintext", "", "context", b64("a")))["ciphertext"].(string)
	imitation, stripped := custodian.additional, strings.Replace(bound, marked, "vault:v1:", 1)
	s.refuses("PUT db/decrypt/app", object("ciphertext", bound), 400, "missing context")
	for _, context := range []string{"", "a", "b"} {
		if s.opens(stripped, context, "") || s.opens(stripped, context, imitation) || s.opens(bound, context, imitation) ||
			s.opens(strings.Replace(unbound, "vault:v1:", marked, 1), context, "") {
			t.Errorf("a changed value opens with the context %q", context)
		}
	}
	s.refuses("PUT db/encrypt/app", object("plaintext", "", "associated_data", b64(imitation)), 400, "reserved")
	s.refuses("PUT db/encrypt/app", object("plaintext", "", "context", "tenant-a"), 400, "context: must be base64")
	s.refuses("PUT db/verify/app", object("context", b64("a")), 400, "context is not supported")
}

func TestContextsInBatchesAndRewrap(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("PUT db/keys/app", "")
	var items []map[string]any
	contexts := []string{"a", "b", ""}
	for _, context := range contexts {
		items = append(items, map[string]any{"plaintext": b64("of " + context), "context": b64(context)})
	}
	run := func(operation string) (results []map[string]any, warnings string) {
		_, got := s.ask("PUT db/"+operation+"/app", object("batch_input", items))
		for _, result := range got["data"].(map[string]any)["batch_results"].([]any) {
			results = append(results, result.(map[string]any))
		}
		return results, fmt.Sprint(got["warnings"])
	}
	results, _ := run("encrypt")
	s.must("PUT db/keys/app/rotate", "")

	// The job has the right context for the first value only.
	for i, result := range results {
		items[i] = map[string]any{"ciphertext": result["ciphertext"], "context": b64("a")}
	}
	if results, _ = run("decrypt"); results[0]["plaintext"] != b64("of a") || results[1]["error"] == nil || results[2]["plaintext"] != b64("of ") {
		t.Errorf("decrypted: %v", results)
	}
	results, warnings := run("rewrap")
	if bound := results[0]["ciphertext"]; results[0]["key_version"] != 2.0 || !s.opens(bound, "a", "") || s.opens(bound, "b", "") || s.opens(bound, "", "") {
		t.Errorf("a bound value must stay bound: %v", results[0])
	}
	if results[1]["error"] == nil {
		t.Errorf("rewrapped with another tenant's context: %v", results[1])
	}
	if unbound := results[2]["ciphertext"]; !s.opens(unbound, "", "") || !s.opens(unbound, "b", "") || !strings.Contains(warnings, "not bound") {
		t.Errorf("the job's context must not lock the application out: %v, %s", results[2], warnings)
	}
	s.refuses("PUT db/rewrap/app", object("ciphertext", items[0]["ciphertext"]), 400, "missing context")
	s.refuses("PUT db/rewrap/app", object("batch_input", items, "context", b64("a")), 400, "set it in each item")
}

// Ceph's object gateway requests a data key with a context that names the object, and stores both with the object. Its
// client may only encrypt and decrypt.
func TestCephsRequests(t *testing.T) {
	t.Parallel()
	s := serve(t)
	s.must("PUT db/keys/app", "")
	s.must("PUT db/keys/rsa", object("type", "rsa-2048"))
	s.Handler = transit.New(transit.Config{Custodian: custodian.FromClient(s.limited(fsm.Encrypt | fsm.Decrypt))})
	contextOf := func(name string) string { return b64(`{"aws:s3:arn":"arn:aws:s3::user:bucket/` + name + `"}`) }
	for _, c := range []struct {
		key, context string
		bound        bool
	}{{"app", contextOf("one"), true}, {"app", "", false}, {"rsa", contextOf("one"), false}} {
		_, response := s.ask("POST db/datakey/plaintext/"+c.key, object("context", c.context))
		made := response["data"].(map[string]any)
		if warned := response["warnings"] != nil; warned != (c.key == "rsa") {
			t.Errorf("%v: %v", c, response["warnings"])
		}
		got := s.must("POST db/decrypt/"+c.key, object("context", contextOf("one"), "ciphertext", made["ciphertext"]))
		status, _ := s.ask("POST db/decrypt/"+c.key, object("context", contextOf("two"), "ciphertext", made["ciphertext"]))
		if got["plaintext"] != made["plaintext"] || (status == 400) != c.bound {
			t.Errorf("%v: decrypted %v, and for another object %d", c, got, status)
		}
	}
}

// A node of the previous release reports no command version. If no node responds, nothing is encrypted without binding.
func TestContextWithoutACommandVersion(t *testing.T) {
	var identityErr error
	nodes := client.InProcess(func(_ context.Context, route string, query, response any) (client.Answer, error) {
		if route == api.WhoAmI {
			return client.Answer{}, identityErr
		}
		*response.(*api.EncryptResponse) = api.EncryptResponse{Version: 1, Ciphertext: query.(api.EncryptRequest).Additional}
		return client.Answer{}, nil
	})
	s := &served{TB: t, Handler: transit.New(transit.Config{Custodian: custodian.FromClient(nodes)})}
	body := object("plaintext", "", "context", b64("a"), "associated_data", b64("row"))
	identityErr = &api.Error{Code: api.CodeUnavailable, Message: "starting"}
	s.refuses("PUT db/encrypt/app", body, 503, "starting")
	identityErr = nil
	if got := s.must("PUT db/encrypt/app", body)["ciphertext"]; got != "vault:v1:"+b64("row") {
		t.Errorf("the additional data is %v, want only the associated data", got)
	}
}
