package clients

import (
	"context"
	"fmt"
	"net/http/httptest"
	"net/http/httputil"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"time"
)

// runThrough runs a program in dir until ctx ends, with the balancer on loopback and the credentials in files.
func (s *site) runThrough(ctx context.Context, through *counter, dir, name string, args ...string) {
	balancer := httptest.NewServer(&httputil.ReverseProxy{Transport: through, Rewrite: func(*httputil.ProxyRequest) {}})
	defer balancer.Close()
	write(s.t, dir, "role", "app")
	write(s.t, dir, "secret", s.secret)
	c := exec.CommandContext(ctx, name, args...)
	c.Dir, c.Env = dir, []string{"HOME=" + dir, "VAULT_ADDR=" + balancer.URL}
	if out, err := c.CombinedOutput(); ctx.Err() == nil {
		s.t.Errorf("%s has stopped: %v\n%s", name, err, out)
	}
}

// hvac has no timer, so its caller logs in again: before the lease ends, and after a 403.
const hvacLoop = `
import hvac, os, sys, time
client, due = hvac.Client(os.environ["VAULT_ADDR"]), 0
auth = client.auth
login = {"jwt": auth.jwt.jwt_login, "kubernetes": auth.kubernetes.login, "approle": auth.approle.login}[sys.argv[1]]
while True:
    try:
        if time.time() > due:
            lease = login("app", open("secret").read())["auth"]
            client.token, due = lease["client_token"], time.time() + lease["lease_duration"] * 2 / 3
        client.secrets.transit.generate_random_bytes(8, mount_point="db")
    except hvac.exceptions.Forbidden:
        due = 0
    time.sleep(1)
`

func hvac(ctx context.Context, s *site, through *counter) {
	s.runThrough(ctx, through, s.t.TempDir(), "/usr/bin/python3", "-c", hvacLoop, s.method)
}

var autoAuth = map[string]string{
	"jwt":        `role = "app", path = "secret", remove_jwt_after_reading = false`,
	"kubernetes": `role = "app", token_path = "secret"`,
	"approle":    `role_id_file_path = "role", secret_id_file_path = "secret", remove_secret_id_file_after_reading = false`,
}

// baoAgent makes its requests with the token that the agent keeps in a file.
func baoAgent(bao string) program {
	return func(ctx context.Context, s *site, through *counter) {
		dir := s.t.TempDir()
		sink := filepath.Join(dir, "token")
		write(s.t, dir, "agent.hcl", fmt.Sprintf(`auto_auth {
  method %q { config = { %s } }
  sink "file" { config = { path = %q } }
}`, s.method, autoAuth[s.method], sink))
		var running sync.WaitGroup
		defer running.Wait()
		running.Go(func() { s.runThrough(ctx, through, dir, bao, "agent", "-config", "agent.hcl") })
		for pause(ctx, time.Second) {
			if token, err := os.ReadFile(sink); err == nil {
				clientThrough(through, string(token)).Logical().Write("db/random", nil)
			}
		}
	}
}
