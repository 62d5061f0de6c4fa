package fsm_test

import (
	"fmt"
	"regexp"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/fsm"
)

func asRegexp(pattern string) *regexp.Regexp {
	parts := strings.Split(pattern, "*")
	for i := range parts {
		parts[i] = regexp.QuoteMeta(parts[i])
	}
	return regexp.MustCompile(`(?s)\A` + strings.Join(parts, ".*") + `\z`)
}

func TestAllShortPatternsMatchLikeRegularExpressions(t *testing.T) {
	texts := []string{""}
	for i := 0; len(texts[i]) < 5; i++ {
		texts = append(texts, texts[i]+"a", texts[i]+"/", texts[i]+"*")
	}
	for _, pattern := range texts {
		want := asRegexp(pattern)
		for _, value := range texts {
			if got := fsm.MatchesClaim([]string{pattern}, value); got != want.MatchString(value) {
				t.Fatalf("%q with %q: %v", pattern, value, got)
			}
		}
	}
}

func FuzzMatchesClaim(f *testing.F) {
	f.Add("repo:acme/*:ref", "x\nrepo:acme/a:ref")
	f.Add(`[a]?\*é`, `[a]?\é`)
	f.Add(strings.Repeat("*a", 100)+"*b*", strings.Repeat("a", 400)) // backtracking would not end
	f.Fuzz(func(t *testing.T, pattern, value string) {
		if len(pattern) > fsm.MaxShortTextLen || !utf8.ValidString(pattern) || !utf8.ValidString(value) {
			return
		}
		if got := fsm.MatchesClaim([]string{pattern}, value); got != asRegexp(pattern).MatchString(value) {
			t.Errorf("%q with %q: %v", pattern, value, got)
		}
		if !fsm.MatchesClaim([]string{pattern}, strings.ReplaceAll(pattern, "*", value)) {
			t.Errorf("a star of %q does not stand for %q", pattern, value)
		}
	})
}

func TestWhichPatternsALoginCanHave(t *testing.T) {
	l, many := ready(t, 1), ""
	for i := range fsm.MaxLoginValues {
		many += fmt.Sprintf("g=%02d ", i)
	}
	with := func(i int, patterns string) *fsm.ClientAdd {
		b := addLogin(fmt.Sprint("ci", i))
		b.Login.Claims, b.Login.ClaimPatterns = nil, map[string][]string{}
		for field := range strings.FieldsSeq(patterns) {
			name, pattern, _ := strings.Cut(field, "=")
			b.Login.ClaimPatterns[name] = append(b.Login.ClaimPatterns[name], pattern)
		}
		b.Fingerprint = b.Login.Fingerprint()
		t.Log(patterns)
		return b
	}
	for i, patterns := range []string{
		"g=*", "g=*:*", "g=* g=a", "g=* email=*@*.*", "sub=repo:*", "/sub=r*", "sub=repo:*/*:ref:refs/tags/*",
		"sub=system:serviceaccount:*", "sub=project_path:*", "sub=spiffe://*", "ref=refs/tags/*", "iss=i*", "/aud=a",
		"g=", "g=b g=a", "g=a g=a", "g=a/**", "g=a\x00", many + "h=a",
		"ref=refs/tags/v*", "sub=repo:*/*:ref:refs/heads/main", "sub=*:environment:prod", "sub=project_path:*/app:*",
	} {
		l.refused(fsm.BadRequest, l.alice, l.nodes[0], with(i, patterns))
	}
	anyTag := with(99, "sub=repo:*")
	anyTag.Login.Claims = map[string]string{"ref_type": "tag"}
	anyTag.Fingerprint = anyTag.Login.Fingerprint()
	l.refused(fsm.BadRequest, l.alice, l.nodes[0], anyTag)
	anyTag.Login.ClaimPatterns = nil // as in version 11
	anyTag.Fingerprint = anyTag.Login.Fingerprint()
	l.must(l.alice, l.nodes[0], anyTag)
	for i, patterns := range []string{
		"sub=*@acme.example", "sub=repo:acme/*:ref:refs/heads/main",
		"sub=repo:acme/*", "sub=system:serviceaccount:shop:*", "g=r*", "g=開発*", "ref=refs/tags/* owner=acme", many,
	} {
		l.must(l.alice, l.nodes[0], with(i, patterns))
	}
}

func TestNoLoginOptionBeforeItsCommandVersion(t *testing.T) {
	l := newLab(t)
	a := l.initFirst(fsm.Policy{})
	for version := uint64(2); version < fsm.LoginOptionsSince; version++ {
		l.self(a, &fsm.VersionRaise{Version: version})
	}
	older := l.machine.State()
	l.self(a, &fsm.VersionRaise{Version: fsm.LoginOptionsSince})
	rights := func(b *fsm.ClientAdd) *fsm.ClientPermissions {
		return &fsm.ClientPermissions{Name: b.Name, Fingerprint: b.Fingerprint, Role: b.Role, Auth: b.Auth, Login: b.Login}
	}
	for name, set := range map[string]func(*fsm.LoginBinding){
		"discovery": func(b *fsm.LoginBinding) { b.JWKSURL, b.DiscoveryURL = "", "https://i" },
		"session":   func(b *fsm.LoginBinding) { b.SessionSeconds = 60 },
		"patterns":  func(b *fsm.LoginBinding) { b.ClaimPatterns = map[string][]string{"g": {"*"}} },
	} {
		b := addLogin(name)
		set(b.Login)
		b.Fingerprint = b.Login.Fingerprint()
		permit := &fsm.Permit{By: l.alice.fingerprint(), Client: rights(b)}
		for i, c := range []fsm.Command{l.as(l.alice, a, b), l.as(a, a, l.openCommand(l.change(permit), a))} {
			if before, after := fsm.Validate(older, c), fsm.Validate(l.machine.State(), c); before == nil || after != nil {
				t.Errorf("%s, command %d: %v before the upgrade, %v after it", name, i, before, after)
			}
		}
	}
}
