package describe

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestLoginWarnings(t *testing.T) {
	const (
		hub, lab, other = gitHubIssuer, "https://gitlab.com", "https://issuer.example"
		server          = "https://git.example/_services/token"

		refused                = "admits nobody"
		noOwner, star, oldForm = "may be able to log in", "a wildcard only in", "OWNER@OWNER-ID"
	)
	for _, test := range []struct {
		issuer string
		claims string // NAME=VALUE is exact, and NAME~PATTERN is a pattern
		want   []string
	}{
		{lab, "ref_path~refs/tags/*", []string{refused}},
		{lab, "user_login=alice", []string{refused}},
		{lab, "project_path~acme*", []string{refused}},
		{lab, "namespace_id~12*", []string{refused}},
		{lab, "namespace_id=12 ref_path~refs/tags/*", nil},
		{lab, "/project_path~acme/*", nil},
		{lab, "sub~project_path:acme/*", nil},
		{hub, "environment=production ref~refs/tags/*", []string{refused}},
		{hub, "ref=refs/heads/main", []string{refused}},
		{hub, "job_workflow_ref=acme/ci/.github/workflows/a.yml@refs/heads/main", []string{refused}},
		{hub, "sub=environment:repo", []string{refused}},
		{hub, "sub~repo:acme*", []string{refused}},
		{hub, "sub~*@1/*:pull_request", []string{refused}},
		{hub, "sub~repository_owner:*", []string{refused}},
		{hub, "repository~acme/* repository~*/app", []string{refused}},
		{hub, "repository_owner_id=1 ref=refs/heads/main", nil},
		{hub, "sub=environment:production:repository_owner:acme", nil},
		{hub, "sub~repo:acme@1/*", nil},
		{hub, "sub~repo:acme/* sub~repo:acme@1/*", nil},
		{hub, "sub~repo:acme/*", []string{oldForm}},
		{hub, "sub=repo:acme/app:pull_request", []string{oldForm}},
		{server, "sub~repo:acme/*", nil},
		{server, "actor=alice", []string{refused}},
		{other, "ref_path~refs/tags/* environment=production", []string{refused}},
		{other, "ref=main project_path~acme*", []string{refused}},
		{other, "sub~project_path:acme*", []string{refused}},
		{other, "ref=main namespace_id=12", nil},
		{other, "ref=main tenant=acme", nil},
		{other, "ref=main tenant~acme*", []string{noOwner}},
		{other, "sub~system:serviceaccount:*:web", []string{noOwner}},
		{other, "sub=system:serviceaccount:shop:web", nil},
		{other, "sub~spiffe://example.org/*", nil},
		{other, "groups~release", nil},
		{other, "sub=repo:acme/*", []string{star}},
		{other, "sub=*", []string{star}},
	} {
		l := &api.LoginBinding{Issuer: test.issuer, Claims: map[string]string{}, ClaimPatterns: map[string][]string{}}
		for claim := range strings.FieldsSeq(test.claims) {
			if name, pattern, ok := strings.Cut(claim, "~"); ok {
				l.ClaimPatterns[name] = append(l.ClaimPatterns[name], pattern)
			} else if name, value, ok := strings.Cut(claim, "="); ok {
				l.Claims[name] = value
			}
		}
		got := LoginWarnings(l)
		ok := len(got) == len(test.want)
		for i := 0; ok && i < len(got); i++ {
			ok = strings.Contains(got[i], test.want[i])
		}
		if !ok {
			t.Errorf("%s, %s: got %q, want %q", test.issuer, test.claims, got, test.want)
		}
	}
}
