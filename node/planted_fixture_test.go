package node_test

import (
	"bytes"
	"context"
	"crypto/ecdh"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// life is a cluster that goes through everything in which a secret could leak, and a
// record of its output.
type life struct {
	*nodetest.Cluster
	t       *testing.T
	dir     string
	logs    *clustertest.LockedBuffer
	planted nodetest.Planted
	said    map[string][]byte // output that must not have any secret, by place
	own     map[string][]byte // answers to callers who asked for the secret with that name
	browser *clustertest.Browser
	socket  *nodetest.Member // the member with a socket
}

func startLife(t *testing.T, options nodetest.Options) *life {
	l := &life{t: t, dir: t.TempDir(), logs: &clustertest.LockedBuffer{}, planted: nodetest.Planted{}, said: map[string][]byte{}, own: map[string][]byte{}}
	options.Dir, options.Logger = l.dir, slog.New(slog.NewTextHandler(l.logs, &slog.HandlerOptions{Level: slog.LevelDebug}))
	l.Cluster = nodetest.StartWith(t, 3, options)
	l.browser = clustertest.NewBrowser(t, l.Cluster, l.Operators[0].Key)
	l.planted["PIN"], l.planted["SO-PIN"] = []byte(nodetest.PIN), []byte(nodetest.SOPIN)
	l.planted["operator's key"] = l.Operators[0].Key.Seed()
	for _, m := range l.Members {
		l.planted.Plant(m.Name+"'s seal secret", m.Seal)
	}
	l.socket = l.Follower()
	l.socket.Close()
	l.socket.Config.Socket = filepath.Join(t.TempDir(), "s")
	l.socket.Start()
	return l
}

// heard records an answer with its headers.
func (l *life) heard(what string, r clustertest.Reply) clustertest.Reply {
	l.said[fmt.Sprintf("answer %d, %s", len(l.said), what)] = fmt.Append(r.Body, r.Header)
	return r
}

func (l *life) makesKeys() {
	for _, m := range l.Members {
		l.Eventually(m.Name+" knows of the DKEK", func() bool {
			_, ok := m.View().ProvenSharing()
			return ok
		})
	}
	for i, kind := range []hsm.KeyType{hsm.RSA2048, hsm.ECDSAP256, hsm.ECDSAP521, hsm.Ed25519, hsm.AES256, hsm.MLDSA44} {
		key, err := l.Members[i%3].CreateKey(l.t.Context(), node.KeySpec{Name: string(kind), Type: kind, Usage: fsm.SupportedVerbs(kind)})
		if err != nil {
			l.t.Fatal(err)
		}
		info, err := l.Members[i%3].Client().KeyShow(l.t.Context(), api.KeyQuery{Key: key.Name()})
		if err != nil {
			l.t.Fatal(err)
		}
		if l.said["info of "+string(kind)], err = json.Marshal(info); err != nil {
			l.t.Fatal(err)
		}
		if kind == hsm.RSA2048 {
			clustertest.Must(l.t,
				clustertest.ErrOf(l.Members[0].Client().SetCertificate(l.t.Context(), key.Name(), clustertest.ChainFor(l.t, key.Public(), time.Hour))))
		}
	}
	clustertest.ImportPlainKey(l.Cluster, "imported", clustertest.PlainKey(l.t, hsm.HMAC256))
}

func (l *life) replacesADevice() {
	dead := l.Follower()
	dead.Close()
	dead.NewDevice()
	dead.Start()
	opened, err := clustertest.CeremoniesOf(l.Leader().Node).OpenProvision(l.t.Context(), node.CeremonyOptions{Node: dead.ID()})
	if err != nil {
		l.t.Fatal(err)
	}
	l.Approve(opened.ID, 1)
	l.Done(opened.ID)
	l.Eventually("every key is back", func() bool {
		p := dead.RestoreProgress()
		return p.Total == 7 && p.Done == 7
	})
}

func (l *life) reshares() {
	opened, err := clustertest.CeremoniesOf(l.Leader().Node).OpenReshare(l.t.Context(), node.CeremonyOptions{})
	if err != nil {
		l.t.Fatal(err)
	}
	l.Approve(opened.ID, 1)
	l.Done(opened.ID)
	l.Eventually("everybody has its new share only", func() bool {
		for _, m := range l.Members {
			if shares, _ := filepath.Glob(filepath.Join(m.Config.Dir, "shares", "*")); len(shares) != 1 || filepath.Base(shares[0]) != "2-1" {
				return false
			}
		}
		return true
	})
}

// usesKeys makes the cluster return secrets that the callers asked for.
func (l *life) usesKeys() {
	ask := func(path string, q any) clustertest.Reply { return l.browser.Post(l.Leader(), path, q) }
	plaintext := make([]byte, 40)
	rand.Read(plaintext)
	l.planted["plaintext"] = plaintext
	for _, key := range []hsm.KeyType{hsm.AES256, hsm.RSA2048} {
		sealed := clustertest.Decode[api.EncryptResponse](l.t,
			l.heard("encrypt", ask("/v1/key/encrypt", api.EncryptRequest{Key: string(key), Plaintext: plaintext})))
		l.own["plaintext"] = ask("/v1/key/decrypt", api.DecryptRequest{Key: string(key), Ciphertext: sealed.Ciphertext}).Body
		sealed.Ciphertext[20] ^= 1
		l.heard("decrypt what was changed", ask("/v1/key/decrypt", api.DecryptRequest{Key: string(key), Ciphertext: sealed.Ciphertext}))
	}
	peer, err := ecdh.P256().GenerateKey(rand.Reader)
	if err != nil {
		l.t.Fatal(err)
	}
	public, err := x509.MarshalPKIXPublicKey(peer.PublicKey())
	if err != nil {
		l.t.Fatal(err)
	}
	derived := ask("/v1/key/derive", api.DeriveRequest{Key: string(hsm.ECDSAP256), Peer: public})
	l.planted["agreement"], l.own["agreement"] = clustertest.Decode[api.DeriveResponse](l.t, derived).Shared, derived.Body
	drawn := l.browser.Get(l.Leader(), "/v1/random?bytes=32")
	l.planted["random bytes"], l.own["random bytes"] = clustertest.Decode[api.RandomResponse](l.t, drawn).Random, drawn.Body
	l.heard("a wrong peer", ask("/v1/key/derive", api.DeriveRequest{Key: string(hsm.ECDSAP521), Peer: public}))
}

// isToldSecrets sends secrets to a node: on its socket right ones, wrong ones and
// unreadable ones, and also on its port, where it accepts none.
func (l *life) isToldSecrets() {
	l.t.Helper()
	secrets := func(name ...string) []byte {
		var values [][]byte
		for _, n := range name {
			if l.planted[n] == nil {
				l.t.Fatalf("%s is not planted", n)
			}
			values = append(values, l.planted[n])
		}
		body, err := api.EncodeSecrets(values...)
		if err != nil {
			l.t.Fatal(err)
		}
		return body
	}
	for i, name := range []string{"wrong PIN", "next PIN", "last PIN"} {
		l.planted[name] = fmt.Appendf(nil, "%d28305719462837", i+1)
	}
	l.planted["wrong SO-PIN"] = []byte("3537363231383831")
	l.planted.Plant("next seal secret", secret.Random(secret.KeySize))
	seal := l.socket.Name + "'s seal secret"
	for _, try := range []struct {
		path    string
		secrets []string
		status  int
	}{
		{"/v1/secret/pin", []string{"PIN"}, 200},
		{"/v1/secret/pin", []string{"wrong PIN"}, 403},
		{"/v1/secret/pin", []string{"wrong PIN"}, 403}, // the node does not send it to the device again
		{"/v1/secret/pin", []string{"PIN", "SO-PIN"}, 400},
		{"/v1/secret/so-pin", []string{"SO-PIN"}, 200},
		{"/v1/secret/seal", []string{seal}, 200},
		{"/v1/device/pin/change", []string{"PIN", "next PIN"}, 200},
		{"/v1/device/pin/unblock", []string{"wrong SO-PIN", "last PIN"}, 403},
		{"/v1/device/pin/unblock", []string{"SO-PIN", "last PIN"}, 200},
		{"/v1/device/reseal/prepare", []string{seal, "next seal secret"}, 0},
		{"/v1/device/reseal", []string{"next seal secret", seal}, 0},
		{"/v1/device/reseal", []string{seal, "next seal secret"}, 0},
	} {
		body := secrets(try.secrets...)
		r := l.heard(fmt.Sprint(try.path, try.secrets), l.onSocket(try.path, api.TypeSecrets, body))
		if try.status != 0 && r.Status != try.status {
			l.t.Errorf("%s %v: %d %s", try.path, try.secrets, r.Status, r.Body)
		}
		l.heard("the same as JSON", l.onSocket(try.path, api.TypeJSON, body))
		l.heard("the same in JSON", l.onSocket(try.path, api.TypeJSON, fmt.Appendf(nil, `{"secret":%q}`, body)))
		l.heard("the same cut", l.onSocket(try.path, api.TypeSecrets, body[:len(body)-1]))
		l.heard("the same on the port", l.browser.Send(l.socket, "POST", try.path, clustertest.NewRequestID(), body))
	}
}

// imports enters shares of an existing DKEK at two nodes, wrong ones first. At one of
// them it uses the socket.
func (l *life) imports() {
	l.t.Helper()
	e := clustertest.NewExistingCards(l.t, 3)
	body := func(shares ...*dkek.Secret) []byte {
		var all []byte
		for _, s := range shares {
			s.With(func(p []byte) { all = append(all, p...) })
		}
		encoded, err := api.EncodeSecrets(all)
		if err != nil {
			l.t.Fatal(err)
		}
		return encoded
	}
	foreign := secret.Random(dkek.Size)
	for i, s := range append(e.Shares[:3:3], foreign) {
		l.planted.Plant(fmt.Sprintf("share %d", i), s)
	}
	whole, err := dkek.CombineXORShares(e.Shares[:2])
	if err != nil {
		l.t.Fatal(err)
	}
	l.planted.Plant("what two share files deal", whole)
	other := l.Leader()
	id := clustertest.OpenImport(l.t, other, e.KCV, clustertest.ImportPart(l.socket, 2), clustertest.ImportPart(other, 1))
	const path = "/v1/secret/shares"
	l.heard("shares before the approval", l.onSocket(path, api.TypeSecrets, body(e.Shares[:2]...)))
	l.Approve(id, 1)
	l.Eventually("the approval is known", func() bool { row, ok := l.socket.View().Ceremony(id); return ok && row.Approved != 0 })
	for what, content := range map[string][]byte{
		"too few": body(foreign), "twice": body(foreign, foreign), "cut": body(e.Shares[:2]...)[:40], "odd": append([]byte{0, 33}, body(foreign)[1:]...),
	} {
		if r := l.heard(what, l.onSocket(path, api.TypeSecrets, content)); r.Status == 200 {
			l.t.Errorf("%s: taken", what)
		}
	}
	l.heard("shares on the port", l.browser.Send(l.socket, "POST", path, clustertest.NewRequestID(), body(e.Shares[:2]...)))
	l.heard("shares as JSON", l.onSocket(path, api.TypeJSON, body(e.Shares[:2]...)))
	if r := l.heard("shares", l.onSocket(path, api.TypeSecrets, body(e.Shares[:2]...))); r.Status != 200 {
		l.t.Fatalf("shares: %d %s", r.Status, r.Body)
	}
	l.heard("shares again", l.onSocket(path, api.TypeSecrets, body(e.Shares[:2]...)))
	clustertest.EnterShares(l.Cluster, other, e.Shares[2])
	l.Done(id)
	for _, m := range l.Members {
		l.Eventually(m.Name+" knows of the DKEK", func() bool {
			row, ok := m.View().ProvenSharing()
			return ok && row.KCV == e.KCV
		})
	}
}

// exports fetches the files of two holders, one of them over the socket.
func (l *life) exports() {
	l.t.Helper()
	other := l.Leader()
	id := clustertest.OpenExport(l.t, other, node.CeremonyOptions{Holders: []dkek.NodeID{l.socket.ID(), other.ID()}})
	const path = "/v1/secret/share-key"
	key := secret.Random(keyblob.ShareKeySize)
	l.planted.Plant("share key", key)
	body, err := api.EncodeSecrets(l.planted["share key"])
	if err != nil {
		l.t.Fatal(err)
	}
	l.heard("an export before the approval", l.onSocket(path, api.TypeSecrets, body))
	l.Approve(id, 1)
	l.Eventually("the approval is known", func() bool { row, ok := l.socket.View().Ceremony(id); return ok && row.Approved != 0 })
	l.heard("an export on the port", l.browser.Send(l.socket, "POST", path, clustertest.NewRequestID(), body))
	l.heard("a short key", l.onSocket(path, api.TypeSecrets, append([]byte{0, 55}, body[3:]...)))
	r := l.heard("a share file", l.onSocket(path, api.TypeSecrets, body))
	made := clustertest.Decode[api.ShareFile](l.t, r)
	partial, err := keyblob.OpenShareWith(key, made.File)
	if err != nil {
		l.t.Fatal(err)
	}
	l.planted.Plant("partial in the share file", partial)
	_, share := clustertest.ExportShare(l.Cluster, other)
	l.planted.Plant("partial in the other share file", share)
	clustertest.ConfirmWritten(l.Cluster, l.socket, id)
	l.heard("a share file once more", l.onSocket(path, api.TypeSecrets, body))
	clustertest.ConfirmWritten(l.Cluster, other, id)
	l.Done(id)
}

func (l *life) onSocket(path, kind string, body []byte) clustertest.Reply {
	l.t.Helper()
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", l.socket.Config.Socket)
	}}}
	r, err := http.NewRequestWithContext(l.t.Context(), "POST", "http://localhost"+path, bytes.NewReader(body))
	if err != nil {
		l.t.Fatal(err)
	}
	r.Header.Set("Content-Type", kind)
	r.Header.Set(api.HeaderRequest, clustertest.NewRequestID())
	answer, err := client.Do(r)
	if err != nil {
		l.t.Fatal(err)
	}
	defer answer.Body.Close()
	content, err := io.ReadAll(answer.Body)
	if err != nil {
		l.t.Fatal(err)
	}
	return clustertest.Reply{Status: answer.StatusCode, Header: answer.Header, Body: content}
}

// isAskedEverything calls each route at each member, as the operator and as strangers.
// The request is valid if the route changes nothing, and invalid otherwise.
func (l *life) isAskedEverything() {
	_, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		l.t.Fatal(err)
	}
	query := map[string]string{
		api.KeyShow: "?key=aes-256", api.KeyPublic: "?key=rsa-2048", api.Random: "?bytes=16", api.DeviceInfo: "?node=" + l.Leader().Name,
		api.CeremonyShow: "?id=" + l.Leader().Ceremonies()[0].ID.String(), api.AuditList: "?limit=1000", api.CeremonyList: "?limit=100",
		api.CeremonyAttached: "?id=" + l.Leader().Ceremonies()[0].ID.String(), api.KeyCertificateShow: "?key=rsa-2048", api.KeyLastUses: "?key=aes-256",
		api.KeyAttestationShow: "?key=rsa-2048", api.KeyIssued: "?key=rsa-2048", api.KeyRevocations: "?key=rsa-2048",
	}
	plan := api.PlanPostRequest{Document: []byte("a plan"), PlanProgress: api.PlanProgress{State: api.PlanRunning}}
	plan.ID = api.PlanID(plan.Document)
	query[api.PlanShow] = "?id=" + plan.ID
	for _, m := range l.Members {
		l.heard(api.PlanPost, l.browser.Post(m, "/v1/plans", plan))
	}
	for _, route := range api.Routes() {
		for _, m := range l.Members {
			r := l.heard(route.Name, l.browser.Send(m, route.Method, route.Path+query[route.Name], clustertest.NewRequestID(), []byte(`{"surprise":1}`)))
			hasNoBackup := route.Name == api.RestoreBackup && r.Status == 404
			if route.Method == "GET" && r.Status != 200 && !hasNoBackup {
				l.t.Errorf("%s: %d %s", route.Name, r.Status, r.Body)
			}
		}
		for who, b := range map[string]*clustertest.Browser{"no key": clustertest.NewBrowser(l.t, l.Cluster, nil),
			"an unknown key": clustertest.NewBrowser(l.t, l.Cluster, key)} {
			l.heard(route.Name+" with "+who, b.Send(l.Leader(), route.Method, route.Path, clustertest.NewRequestID(), nil))
		}
	}
	for _, info := range l.Leader().Ceremonies() {
		if l.said["ceremony "+info.ID.String()], err = json.Marshal(info); err != nil {
			l.t.Fatal(err)
		}
	}
}

// ends stops the nodes, and records what they logged and what is on their disks.
func (l *life) ends() {
	for _, m := range l.Members {
		var snapshot bytes.Buffer
		if _, err := m.View().Snapshot().WriteTo(&snapshot); err != nil {
			l.t.Fatal(err)
		}
		l.said[m.Name+"'s snapshot"] = snapshot.Bytes()
		m.Close()
	}
	l.said["log"] = l.logs.Bytes()
	if err := filepath.WalkDir(l.dir, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() {
			l.said[path], err = os.ReadFile(path)
		}
		return err
	}); err != nil {
		l.t.Fatal(err)
	}
}
