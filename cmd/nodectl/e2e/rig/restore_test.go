//go:build rig

package rig

import (
	"bytes"
	"cmp"
	"context"
	"crypto"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

const (
	// allLost is the name by which rigOnly selects restoreAllMachines.
	allLost = "all machines lost and restored"
	// offsiteDelay is the documented time within which a change reaches the fetcher's directory.
	offsiteDelay = 2 * time.Minute
)

// restoreAllMachines destroys all machines under load, with their disks and devices, and restores the cluster from the
// directory of a backup fetcher. Every change that is older than offsiteDelay must survive. It runs before the other
// faults, whose checks allow no loss at all.
func (r *rig) restoreAllMachines() {
	r.T.Helper()
	if os.Getenv(rigTime) != "" || !r.selects(allLost) {
		return
	} else if r.version() > fsm.CommandVersion {
		r.T.Logf("not tried: %s, since an earlier run has upgraded the cluster beyond the program of new machines", allLost)
		return
	}
	prefix, message := "app/"+r.l.Folder, r.Path("alice.person")
	valid, revoked := r.addToken("valid"), r.addToken("revoked")
	stopFetcher := r.startFetcher(r.Path("restore.backup"))
	defer stopFetcher()
	stopLoad := r.startKeyChurn(prefix + "-load-")
	defer stopLoad()

	publicKeys := map[string]crypto.PublicKey{}
	for i := range 10 {
		name := fmt.Sprintf("%s-%d", prefix, i)
		publicKeys[name] = r.CreateKey(name)
	}
	r.Nodectl(nil, "key", "create", prefix+"-aes", "--type", "aes-256")
	r.Nodectl(nil, "key", "encrypt", prefix+"-aes", "--in", message, "--out", r.Path("ciphertext"))
	r.expectTokenStatus(revoked, "200")
	r.Nodectl(nil, "client", "remove", revoked)
	r.Nodectl(nil, "operator", "policy", "--require-audit", "--wait")
	time.Sleep(offsiteDelay) // the delay itself is under test, so there is no condition to wait for

	former, began := r.ClientConfig().Cluster, time.Now()
	for _, n := range r.Nodes {
		r.machines.kill(n)
	}
	stopLoad()
	stopFetcher()
	r.machines.replaceAll(r.Nodes, r.Dir, r.device)
	r.machines.operator(r.Dir)
	if id := r.ClientConfig().Cluster; id != former {
		r.T.Fatalf("the cluster is %s, and was %s", id, former)
	}
	r.meet()
	r.awaitWell()
	r.T.Logf("%s: %.1f s until all is well", allLost, time.Since(began).Seconds())

	r.AwaitAgreement()
	for _, n := range r.Nodes {
		for name, public := range publicKeys {
			r.AwaitSignature(n, name, public)
		}
		r.Nodectl(n, "key", "decrypt", prefix+"-aes", "--in", r.Path("ciphertext"))
		r.Nodectl(n, "--key", r.Path("app.pem"), "key", "sign", prefix+"-0", "--in", message)
	}
	r.expectTokenStatus(valid, "200")
	r.expectTokenStatus(revoked, "403")
	if status, _, err := r.Client().Status(r.T.Context()); err != nil || !status.RequireAudit {
		r.T.Errorf("auditing is no longer required (%v)", err)
	}
	r.MustFail(1, "key", "create", prefix+"-load-0", "--type", "ecdsa-p256") // the load has destroyed this key
	r.Nodectl(nil, "operator", "policy", "--require-audit=false", "--wait")  // for the next run
	r.destroyAll(prefix)
}

// addToken adds a client with a token, and returns its name. The token is in the operator's file of that name.
func (r *rig) addToken(purpose string) string {
	name := fmt.Sprintf("%s-%x", purpose, r.seed)
	r.Nodectl(nil, "client", "add", "--name", name, "--token", "--valid-for", "1d", "--out", r.Path(name),
		"--prefix", "app/", "--verbs", "sign")
	return name
}

// expectTokenStatus checks the HTTP status with which each node's Transit port responds to a client's token.
func (r *rig) expectTokenStatus(client, want string) {
	r.T.Helper()
	token, err := os.ReadFile(r.Path(client))
	if err != nil {
		r.T.Fatal(err)
	}
	for _, n := range r.Nodes {
		got := r.machines.at(n, "curl", "-sS", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}",
			"--cacert", "/beside/transit.crt", "-H", "X-Vault-Token: "+strings.TrimSpace(string(token)),
			"https://localhost:8200/v1/auth/token/lookup-self")
		if got != want {
			r.T.Errorf("%s responds to the token of %s with %s, want %s", n.Name, client, got, want)
		}
	}
}

// startFetcher fetches a first backup into dir, and then runs the fetcher, outside the nodes' machines and with a key
// and cluster file of its own.
func (r *rig) startFetcher(dir string) (stop func()) {
	key, clusterFile := r.T.TempDir()+"/fetcher.pem", r.T.TempDir()+"/cluster.json"
	order(r.T, nil, "cp", r.Path("cluster.json"), clusterFile)
	r.Nodectl(nil, "client", "new", "--out", key)
	r.Nodectl(nil, "client", "add", "--name", fmt.Sprintf("fetcher-%x", r.seed), "--public", key+".pub",
		"--role", "fetcher", "--wait")

	program := cmp.Or(os.Getenv(rigProgram), "../../../../bin/nodectl")
	args := []string{"--key", key, "--cluster", clusterFile, "--addr", r.Addresses, "cluster", "backup", "fetch", "--dir", dir}
	order(r.T, nil, program, append(args, "--once")...)
	var log bytes.Buffer
	fetcher := exec.Command(program, args...)
	fetcher.Stderr = &log
	if err := proctest.StartChild(fetcher); err != nil {
		r.T.Fatal(err)
	}
	return func() {
		if fetcher.Process.Kill() == nil {
			_ = fetcher.Wait() // it reports the signal
			r.T.Logf("the fetcher logged:\n%s", &log)
		}
	}
}

// startKeyChurn keeps creating keys, signing with them and destroying them, because a card holds only a few keys.
func (r *rig) startKeyChurn(prefix string) (stop func()) {
	ctx, cancel := context.WithCancel(r.T.Context())
	c, stopped := r.NewClient(), make(chan struct{})
	go func() {
		defer close(stopped)
		new(probe).run(ctx, 200*time.Millisecond, func(ctx context.Context, n int) error {
			name := fmt.Sprint(prefix, n)
			if _, err := c.CreateKey(ctx, api.KeyCreateRequest{Name: name, Type: "ecdsa-p256"}); err != nil {
				return err
			}
			_, signErr := c.KeySign(ctx, api.SignRequest{Key: name, Hash: api.SHA256, Inputs: [][]byte{make([]byte, 32)}})
			_, deleteErr := c.KeyDelete(ctx, api.KeyDeleteRequest{Key: name, AfterSeconds: new(int64(0))})
			return cmp.Or(signErr, deleteErr)
		})
	}()
	return func() {
		cancel()
		<-stopped
	}
}
