package e2e

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/personfile"
	"github.com/keycustodian/keycustodian/transport"
)

// A release's export, and the file that it has applied, describe its cluster exactly. The export also undoes a change.
func TestReleasedExportApplies(t *testing.T) {
	testtier.Programs(t, "ip")
	t.Parallel()
	eachRelease(t, func(t *testing.T, r release) {
		if !r.hasSample("planned.tar.gz") || !proctest.InOwnNetwork(t) {
			return
		}
		dir := r.unpack("planned.tar.gz")
		old := r.start(filepath.Join(dir, "D"))
		for _, n := range old.Nodes {
			n.AwaitHealth(func(h api.Health) bool { return h.Quorum })
		}
		for _, file := range []string{"applied.yaml", "export.yaml", "export.json"} {
			old.Nodectl(nil, "apply", filepath.Join(dir, file), "--diff", "--prune")
		}
		apply := []string{"apply", filepath.Join(dir, "export.yaml")}
		old.Nodectl(nil, "key", "schedule", "transit/data", "--rotate-every", "3000d")
		old.MustFail(7, append(apply, "--diff")...)
		old.Nodectl(nil, append(apply, "--yes")...)
		old.Nodectl(nil, append(apply, "--diff")...)
	})
}

// The tokens, logins and sessions of a release work until they end. Its nodes' copy of an issuer's keys is used.
func TestReleasedTokensAndLoginsWork(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	for _, age := range []time.Duration{0, 7001 * 24 * time.Hour} {
		t.Run(age.String(), func(t *testing.T) { eachSample(t, "planned.tar.gz", func(s sample) { s.checkClients(age) }) })
	}
}

// checkClients expects that all clients work at age 0, and later only those that never end.
func (s sample) checkClients(age time.Duration) {
	s.startPlanned(age)
	check := func(what string, lasts, works bool) {
		if works != (lasts || age == 0) {
			s.t.Errorf("after %v, %s works: %v", age, what, works)
		}
	}
	alice := s.operator("D/cluster.json", "alice.pem").Client()
	uses, err := alice.KeyLastUses(s.t.Context(), api.KeyQuery{Key: "transit/data"})
	check("the record of the last use", true, err == nil && len(uses.Used) == 1)
	plain := base64.StdEncoding.EncodeToString([]byte("old plaintext\n"))
	for name, lasts := range map[string]bool{"web.token": true, "expiring.token": false, "session.token": false} {
		answer := s.transit("transit/decrypt/data", s.line(name), `{"ciphertext": %q}`, s.line("ciphertext"))
		check(name, lasts, strings.Contains(answer, plain))
	}
	for role, lasts := range map[string]bool{"pinned": true, "fetched": false} {
		answer := s.transit("auth/jwt/login", "", `{"role": %q, "jwt": %q}`, role, s.line("jwt"))
		check("the login "+role, lasts, strings.Contains(answer, "client_token"))
	}
	app := s.operator("D/cluster.json", "app.pem").Client()
	_, err = app.KeyShow(s.t.Context(), api.KeyQuery{Key: "transit/named"})
	check("the key of app", false, err == nil)
}

// With a release's node code and person files, the author finds the interrupted plan in the journal. Both operators
// finish it without a second review.
func TestReleasedPlanIsResumed(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	eachSample(t, "planned.tar.gz", func(s sample) {
		s.startPlanned(0)
		ctx, cancel := context.WithTimeout(s.t.Context(), 5*time.Minute)
		defer cancel()
		alice, bob := s.operator("D/cluster.json", "alice.pem"), s.operator("bob.json", "bob.pem")
		q := operator.Replacement{Node: "node-3", Stolen: true, With: s.line("node-4.code")}
		for _, name := range []string{"alice", "bob", "carol"} {
			person, err := personfile.Parse(s.file(name + ".person"))
			s.must(err)
			q.Escrow = append(q.Escrow, api.EscrowPerson{Name: person.Name, Recipient: person.Recipient})
		}
		s.must(alice.RemoveStolen(ctx, q))
		own, err := alice.PlanReplacement(ctx, q)
		s.must(err)
		sent, err := bob.ReadPlan(ctx, s.file("stolen.plan"))
		s.must(err)
		if own.ID != sent.ID || own.Done == 0 || own.Done == len(own.Steps) {
			s.t.Fatalf("want the unfinished plan %s: %+v", sent.ID, own)
		}
		followed := make(chan error)
		go func() { followed <- bob.FollowPlan(ctx, sent, operator.PlanOptions{}) }()
		err = alice.FollowPlan(ctx, own, operator.PlanOptions{Folder: s.path("stolen")})
		s.must(errors.Join(err, <-followed))
		if now, err := alice.Client().DKEKStatus(ctx); err != nil || now.Rekey.Step != api.RekeyRetire {
			s.t.Errorf("the rekey: %+v, %v", now.Rekey, err)
		}
		if all, err := alice.Plans(ctx); err != nil || len(all) != 3 {
			s.t.Errorf("want the plans of cluster setup and apply too: %d plans, %v", len(all), err)
		}
		if code, err := nodecode.Parse(q.With); err != nil || code.String() != q.With {
			s.t.Errorf("the node code is read as %v: %v", code, err)
		}
	})
}

// A release's bundle verifies, and its node still has the statement when the card is gone.
func TestReleasedAttestationVerifies(t *testing.T) {
	testtier.Programs(t, "sh")
	t.Parallel()
	program := realBinary(t)
	eachSample(t, "attested.tar.gz", func(s sample) {
		mustRun(s.t.(*testing.T), `cd "$1"; "$2" key attest --bundle bundle.json --root card/test-root.cvc --public public.pem`,
			s.folder, program)
		time.Sleep(time.Until(s.made))
		s.open(node.Config{
			Name: "node-0", Dir: s.path("node-0"), Listen: "127.0.0.1:27400", Seal: secret.StaticSource(hsm.NewSecret(s.file("seal"))),
			Device: hsm.Token{Device: soft.NewMemory(soft.Options{}), PIN: secret.StaticSource(hsm.NewSecret([]byte("135792468")))},
		})
		time.Sleep(sampleSettles)
		var want api.Attestation
		s.json("bundle.json", &want)
		asking := s.operator("cluster.json", "operator.pem").Client()
		got, err := asking.KeyAttestationShow(s.t.Context(), api.KeyQuery{Key: "attested"})
		if err != nil || !reflect.DeepEqual(got, want) {
			s.t.Errorf("got %+v, want %+v: %v", got, want, err)
		}
	})
}

// sample is an unpacked archive whose content expires. Its nodes run in this process, with a clock and network of
// their own.
type sample struct {
	release
	network *transport.Memory
	made    time.Time
}

// sampleSettles is how long the nodes of a sample get to elect a leader, by their own clock.
const sampleSettles = 30 * time.Second

func eachSample(t *testing.T, archive string, test func(sample)) {
	eachRelease(t, func(t *testing.T, r release) {
		if !r.hasSample(archive) {
			return
		}
		dir := r.unpack(archive)
		synctest.Test(t, func(t *testing.T) {
			t.Cleanup(func() { time.Sleep(time.Minute) }) // memberlist's probes end only by their own timeouts
			s := sample{release: release{t, dir}, network: transport.NewMemory()}
			s.must(s.made.UnmarshalText([]byte(s.line("time"))))
			test(s)
		})
	})
}

func (s sample) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s sample) path(name string) string { return filepath.Join(s.folder, name) }
func (s sample) line(name string) string { return string(bytes.TrimSpace(s.file(name))) }

func (s sample) open(config node.Config) {
	host, _, _ := strings.Cut(config.Listen, ":")
	config.Network = s.network.Host(host)
	n, err := node.Open(s.t.Context(), config)
	s.must(err)
	s.t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		n.Close(ctx)
	})
}

// startPlanned starts the nodes of a sample that cluster setup has created, when that sample has this age. Their issuer
// of JWTs is gone.
func (s sample) startPlanned(age time.Duration) {
	time.Sleep(time.Until(s.made) + age + time.Minute)
	dirs, err := filepath.Glob(s.path("D/node-*"))
	s.must(err)
	for _, dir := range dirs {
		name := filepath.Base(dir)
		set, err := new(settings.Config).Parse(s.file("D/" + name + "/config.yaml"))
		s.must(err)
		source, err := secret.ParseSource(set["seal-source"], "seal secret")
		s.must(err)
		s.open(node.Config{
			Name: name, Dir: set["dir"], Listen: set["listen"], TransitListen: set["transit-listen"],
			APICertificateFile: set["api-cert"], APICertificateKeyFile: set["api-cert-key"],
			JWKS: node.JWKS{Hosts: []string{set["jwks-hosts"]}, Transport: s.transport()},
			Seal: source,
			OpenDevice: func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error) {
				return drivers.OpenWith(ctx, set["device"], seal)
			},
		})
	}
	time.Sleep(sampleSettles)
}

func (s sample) dial(ctx context.Context, address string) (net.Conn, error) {
	return s.network.Host("127.0.1.1").Dial(ctx, address)
}

func (s sample) operator(clusterFile, keyFile string) *operator.Operator {
	key, err := client.ParseKey(s.file(keyFile))
	s.must(err)
	file, err := client.ReadClusterFile(s.path(clusterFile))
	s.must(err)
	config := file.Config(key)
	config.Dial = s.dial
	asking, err := client.New(config)
	s.must(err)
	s.t.Cleanup(asking.Close)
	return operator.New(operator.Config{
		Client: asking, Signer: key, Cluster: file, Path: s.path(clusterFile),
		Confirm: func(_ context.Context, q operator.Question) error {
			if q.Topic != operator.TopicRepeatStep { // the restart has ended the ceremony that was open
				return errors.New("unexpected question: " + q.Text)
			}
			return nil
		},
	})
}

func (s sample) transport() *http.Transport {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(s.file("D/api.crt"))
	return &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: roots}, DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, address string) (net.Conn, error) { return s.dial(ctx, address) },
	}
}

// transit posts to the first node's Transit port, and returns the body of the answer.
func (s sample) transit(path, token, format string, args ...any) string {
	body := strings.NewReader(fmt.Sprintf(format, args...))
	request, err := http.NewRequestWithContext(s.t.Context(), http.MethodPost, "https://127.0.0.1:28200/v1/"+path, body)
	s.must(err)
	request.Header.Set("X-Vault-Token", token)
	response, err := s.transport().RoundTrip(request)
	s.must(err)
	defer response.Body.Close()
	answer, err := io.ReadAll(response.Body)
	s.must(err)
	return string(answer)
}
