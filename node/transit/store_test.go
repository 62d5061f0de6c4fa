package transit_test

import (
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/transit"
)

func stateIn(t testing.TB) (config transit.Config, tokenFile string) {
	config = transit.Config{Token: permanent, State: t.TempDir(), Client: "app"}
	return config, filepath.Join(config.State, "vault-tokens.json")
}

func put(t interface{ Fatal(...any) }, path, content string) {
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
}

func TestTokensOutliveRestart(t *testing.T) {
	t.Parallel()
	config, file := stateIn(t)
	owner := ownerOf(t, config)
	twice, revoked, job := owner.create("num_uses", 2), owner.create(), owner.create()
	twice.works()
	revoked.does("PUT auth/token/revoke-self", "")
	restarted := ownerOf(t, config)
	twice.at(restarted).works()
	twice.at(restarted).hasEnded()
	revoked.at(restarted).hasEnded()
	job.at(restarted).works()
	if content, err := os.ReadFile(file); err != nil || strings.Contains(string(content), job.token[5:]) || strings.Contains(string(content), permanent) {
		t.Errorf("the file has a token, or: %v", err)
	}

	socket := ownerOf(t, transit.Config{State: config.State, Client: "app"})
	local, child := socket.create(), job.at(socket).create()
	local.at(owner).works()
	local.at(ownerOf(t, transit.Config{Token: permanent, State: config.State, Client: "another"})).hasEnded()
	replaced := ownerOf(t, transit.Config{Token: "a new one", State: config.State, Client: "app"})
	job.at(replaced).hasEnded()
	child.at(replaced).hasEnded()
}

func TestAgentsShareState(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		config, _ := stateIn(t)
		agents := []*holder{ownerOf(t, config), ownerOf(t, config), ownerOf(t, config)}
		job := agents[0].create("num_uses", 10)
		var served, made atomic.Int32
		var all sync.WaitGroup
		for i := range 24 {
			all.Go(func() {
				if job.at(agents[i%3]).status("PUT", "db/random") == 200 {
					served.Add(1)
				}
				if agents[i%3].status("PUT", "auth/token/create") == 200 {
					made.Add(1)
				}
			})
		}
		all.Wait()
		if kept := len(agents[1].must("LIST auth/token/accessors", "")["keys"].([]any)); served.Load() != 10 || made.Load() != 24 || kept != 24 {
			t.Errorf("%d of 10 uses; of 24 tokens %d were made and %d kept", served.Load(), made.Load(), kept)
		}
	})
}

func TestStateCannotBeWritten(t *testing.T) {
	t.Parallel()
	config, file := stateIn(t)
	owner := ownerOf(t, config)
	counted, job := owner.create("num_uses", 1), owner.create()
	if err := os.Remove(file + ".lock"); err != nil || os.Mkdir(file+".lock", 0o700) != nil { // root may write whatever the mode is
		t.Fatal(err)
	}
	counted.refuses("PUT db/random", "", 500, "cannot write its state")
	owner.refuses("PUT auth/token/create", "", 500, "cannot write its state")
	job.refuses("PUT auth/token/revoke-self", "", 500, "was not carried out")
	job.works()
	os.Remove(file + ".lock")
	counted.works()
}

func TestDamagedState(t *testing.T) {
	t.Parallel()
	config, file := stateIn(t)
	owner := ownerOf(t, config)
	job := owner.create("num_uses", 1)
	content, _ := os.ReadFile(file)
	good := string(content)
	for damaged, words := range map[string]string{
		"": "damaged", good[:len(good)/2]: "damaged", strings.Replace(good, `"uses":1`, `"uses":0`, 1): "damaged",
		strings.Replace(good, `"format":1`, `"format":2`, 1): "format 2", stateFile(`{"a":{"cidrs":[]}}`): "damaged",
	} {
		put(t, file, damaged)
		job.refuses("PUT db/random", "", 500, words)
		owner.refuses("PUT auth/token/create", "", 500, file)
		owner.works()
		owner.must("GET auth/token/lookup-self", "")
	}
	os.Remove(file)
	job.hasEnded()
	owner.create().works()

	file = filepath.Join(config.State, "vault-mounts.json")
	put(t, file, "{")
	owner.refuses("PUT db/random", "", 500, "vault-mounts.json: the file is damaged")
	os.Remove(file)
	owner.works()
	owner.does("POST sys/mounts/db", `{"type":"transit","options":{"prefix":"db/mount-aaaaaaaa"}}`)
	includes(t, owner.must("GET sys/mounts/db", ""), `{"key_prefix":"db/mount-aaaaaaaa/"}`)
}

// stateFile wraps entries as node/agent/DESIGN.md says.
func stateFile(entries string) string {
	return fmt.Sprintf(`{"format":1,"sha256":"%x","entries":%s}`, sha256.Sum256([]byte(entries)), entries)
}

// sampleTokens has the token kcv1.A, and its child kcv1.B.
var sampleTokens = fmt.Sprintf(`{"%[1]x":{"accessor":"a","orphan":true,"client":"app","issuer":"%[3]x","path":"auth/token/create-orphan","name":"token",`+
	`"ttl":60,"max_ttl":7200,"period":60,"can_renew":true,"meta":{"k":"v"},"created_at":"1999-12-31T23:30:00Z","renewed_at":"1999-12-31T23:59:30Z",`+
	`"ends_at":"2000-01-01T00:00:30Z"},"%[2]x":{"accessor":"b","parent":"%[1]x","client":"app","path":"auth/token/create","name":"token","no_keys":true,`+
	`"within":"team/","uses":5,"created_at":"1999-12-31T23:40:00Z"}}`,
	sha256.Sum256([]byte("kcv1.A")), sha256.Sum256([]byte("kcv1.B")), sha256.Sum256([]byte(permanent)))

func TestFormatOfState(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		config, file := stateIn(t)
		put(t, file, stateFile(sampleTokens))
		put(t, filepath.Join(config.State, "vault-mounts.json"), stateFile(`{"old":{"prefix":"old","unmounted":true},"db":{"prefix":"db/mount-aaaaaaaa",`+
			`"description":"d","default_ttl":1,"max_ttl":2,"no_cache":true,`+
			`"visibility":"hidden","local":true,"seal_wrap":true,"entropy":true,"options":{"k":"v"}}}`))
		owner := ownerOf(t, config)
		includes(t, holding(t, owner.handler, "kcv1.A").must("GET auth/token/lookup-self", ""),
			`{"ttl":30,"period":60,"explicit_max_ttl":7200,"renewable":true,"orphan":true,"meta":{"k":"v"},"last_renewal":"1999-12-31T23:59:30Z"}`)
		child := holding(t, owner.handler, "kcv1.B")
		includes(t, child.must("GET auth/token/lookup-self", ""), `{"ttl":30,"num_uses":4,"policies":["default"],"namespace_path":"team/"}`)
		virtualtime.Sleep(30 * time.Second)
		child.hasEnded()
		includes(t, owner.must("GET sys/mounts/db", ""), `{"key_prefix":"db/mount-aaaaaaaa/","description":"d","local":true,"options":{"k":"v"}}`)
		owner.refuses("PUT old/random", "", 404, "unmounted")
	})
}

// FuzzTokenFile checks that no table with a right checksum makes the agent hang, or admit a
// token that is not in it.
func FuzzTokenFile(f *testing.F) {
	for _, seed := range []string{sampleTokens, `null`, `[]`, `{"a":{"parent":"b"},"b":{"parent":"a"}}`, `{"":{}}`} {
		f.Add(seed)
	}
	config, file := stateIn(f)
	owner := ownerOf(f, config)
	f.Fuzz(func(t *testing.T, entries string) { owner.admitsNoStranger(t, file, stateFile(entries)) })
}

func (h *holder) admitsNoStranger(t interface{ Fatal(...any) }, file, content string) {
	put(t, file, content)
	h.status("LIST", "auth/token/accessors")
	if holding(h.TB, h.handler, "kcv1.STRANGER").status("PUT", "db/random") == 200 {
		t.Fatal("an unknown token is admitted by ", content)
	}
}

// The same holds for random tables of parents, with circles and gaps.
func TestAnyParents(t *testing.T) {
	t.Parallel()
	config, file := stateIn(t)
	owner := ownerOf(t, config)
	names := rapid.SampledFrom([]string{"", "a", "b", "c", "d"})
	rapid.Check(t, func(t *rapid.T) {
		var pairs []any
		for name, parent := range rapid.MapOf(names, names).Draw(t, "parents") {
			pairs = append(pairs, name, map[string]string{"parent": parent, "client": "app"})
		}
		owner.admitsNoStranger(t, file, stateFile(object(pairs...)))
	})
}
