package transit_test

import (
	"context"
	"fmt"
	"iter"
	"net/http"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/transit"
)

// stranger is a client that may use no key.
type stranger struct{ user }

func (stranger) Key(context.Context, string) (api.Key, error) {
	return api.Key{}, &api.Error{Code: api.CodeNotAllowed, Message: "not allowed"}
}

func (s stranger) KeyToUse(ctx context.Context, name string, _ api.Verb) (api.Key, error) {
	return s.Key(ctx, name)
}

func (stranger) Keys(context.Context, string) iter.Seq2[api.Key, error] {
	return func(func(api.Key, error) bool) {}
}

func TestRequestsForOtherEnginesGetTheTrueCause(t *testing.T) {
	const cause = "only the Transit engine, not PKI or KV"
	atNode := transit.NewShared(&host{clients: map[string]transit.Identity{"t": {Client: "app", Custodian: stranger{user{Custodian: noCluster{}}}}}})
	for _, h := range []http.Handler{atNode, transit.New(transit.Config{Custodian: stranger{user{Custodian: noCluster{}}}, Token: "t"})} {
		s := withToken(t, h, "t")
		for _, c := range []struct {
			request, body string
			status        int
		}{
			{"POST pki/sign/web", `{"csr":"PEM","common_name":"a.example","ttl":"1h"}`, 400},
			{"POST pki/issuer/default/sign/web", `{"csr":"PEM"}`, 400},
			{"POST pki/root/sign-intermediate", `{"csr":"PEM"}`, 404},
			{"POST pki/issue/web", `{"common_name":"a.example"}`, 404},
			{"GET pki/ca/pem", "", 404},
			{"GET secret/app", "", 404},
			{"GET secret/data/app", "", 404},
			{"LIST secret/metadata/app", "", 404},
			{"POST secret/data/app", `{"data":{"a":"b"}}`, 404},
			{"POST secret/data/keys/app", `{"data":{"a":"b"}}`, 400},
			{"POST secret/data/random", `{"data":{"a":"b"}}`, 400},
			{"GET secret/data/keys/app", "", 403},
			{"GET secret/data/app/hash", "", 405},
			{"GET sys/internal/ui/mounts/secret/app", "", 403},
		} {
			s.refuses(c.request, c.body, c.status, cause)
		}

		// Transit requests that resemble these still reach the key.
		for request, body := range map[string]string{
			"POST pki/sign/web": `{"input":"","csr":"PEM"}`, "POST team/data/sign/web": `{"input":""}`,
			"POST pki/keys/web/csr": `{"csr":""}`, "GET db/keys/data": "",
		} {
			if status, said := s.ask(request, body); status != 403 || strings.Contains(fmt.Sprint(said), cause) {
				t.Errorf("%s: %d %v", request, status, said)
			}
		}
	}
}
