//go:build rig

package rig

import (
	"context"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/devcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
)

// scraped starts a Prometheus that watches the nodes with the alarms of docs/examples. checked
// compares its data with the dashboard, and stops it.
func (r *rig) scraped() (checked func()) {
	r.T.Helper()
	now := time.Now()
	template := &x509.Certificate{SerialNumber: big.NewInt(1), NotBefore: now.Add(-time.Hour), NotAfter: now.Add(24 * time.Hour)}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, r.Key.Public(), r.Key)
	if err != nil {
		r.T.Fatal(err)
	}
	rules, err := filepath.Abs("../../../../docs/examples/alerts.yaml")
	if err != nil {
		r.T.Fatal(err)
	}
	address, dir := proctest.FreeAddress(r.T), r.T.TempDir()
	config := fmt.Sprintf(`
global: {scrape_interval: 1s, evaluation_interval: 1s}
rule_files: [%q]
scrape_configs:
- job_name: keycustodian
  scheme: https
  tls_config: {cert_file: cert.pem, key_file: %q, insecure_skip_verify: true}
  static_configs: [{targets: [%s]}]
`, rules, r.Path("alice.pem"), r.Addresses)
	err = errors.Join(
		os.WriteFile(dir+"/cert.pem", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}), 0o600),
		os.WriteFile(dir+"/prometheus.yml", []byte(config), 0o600))
	if err != nil {
		r.T.Fatal(err)
	}
	cmd := exec.CommandContext(r.T.Context(), "prometheus", "--config.file", dir+"/prometheus.yml",
		"--storage.tsdb.path", dir+"/data", "--web.listen-address", address)
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.SysProcAttr = devcmd.ChildAttributes()
	runtime.LockOSThread() // a child is killed when the thread that started it ends, also if the test is killed
	var said strings.Builder
	cmd.Stdout, cmd.Stderr = &said, &said
	if err := cmd.Start(); err != nil {
		r.T.Fatal(err)
	}
	return func() {
		r.T.Helper()
		r.Eventually("Prometheus sees every node", func(ctx context.Context) error {
			up, err := asked(ctx, address, "query", url.Values{"query": {`sum(up{job="keycustodian"})`}})
			if err == nil && !strings.Contains(string(up), fmt.Sprintf(`"%d"`, len(r.Nodes))) {
				err = fmt.Errorf("%s", up)
			}
			return err
		})
		r.alarmsWork(address)
		r.dashboardShows(address)
		_ = cmd.Cancel()
		if err := cmd.Wait(); err != nil {
			r.T.Errorf("prometheus: %v\n%s", err, said.String())
		}
	}
}

// alarmsWork checks that Prometheus evaluates every alarm, on data that exists.
func (r *rig) alarmsWork(address string) {
	r.T.Helper()
	var list struct {
		Groups []struct {
			Rules []struct{ Name, Health, LastError string }
		}
	}
	answer, err := asked(r.T.Context(), address, "rules", nil)
	if err = errors.Join(err, json.Unmarshal(answer, &list)); err != nil || len(list.Groups) == 0 {
		r.T.Fatalf("rules: %v\n%s", err, answer)
	}
	for _, group := range list.Groups {
		for _, rule := range group.Rules {
			if rule.Health != "ok" {
				r.T.Errorf("the alarm %s is %s: %s", rule.Name, rule.Health, rule.LastError)
			}
		}
	}
}

// dashboardShows checks that every panel shows data, except panels about refusals and those
// that do not apply to these nodes.
func (r *rig) dashboardShows(address string) {
	r.T.Helper()
	content, err := os.ReadFile("../../../../docs/examples/dashboard.json")
	var dashboard struct {
		Panels []struct {
			Title   string
			Targets []struct{ Expr string }
		}
	}
	if err = errors.Join(err, json.Unmarshal(content, &dashboard)); err != nil || len(dashboard.Panels) == 0 {
		r.T.Fatalf("the dashboard: %v", err)
	}
	for _, panel := range dashboard.Panels {
		// After a short run Prometheus may not have the second sample yet, which a rate needs.
		r.Eventually(fmt.Sprintf("the dashboard shows something for %q", panel.Title), func(ctx context.Context) error {
			seen := strings.Contains(panel.Title, "refused")
			for _, target := range panel.Targets {
				answer, err := asked(ctx, address, "query", url.Values{"query": {target.Expr}})
				if err != nil {
					return fmt.Errorf("%s: %w", target.Expr, err)
				}
				seen = seen || strings.Contains(string(answer), `"value"`)
			}
			if !seen {
				return errors.New("nothing is there")
			}
			return nil
		})
	}
}

// asked returns the data in Prometheus's answer to a request.
func asked(ctx context.Context, address, what string, query url.Values) (json.RawMessage, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/api/v1/"+what+"?"+query.Encode(), nil)
	if err != nil {
		return nil, err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	var answer struct {
		Error string
		Data  json.RawMessage
	}
	err = json.NewDecoder(response.Body).Decode(&answer)
	if err == nil && answer.Error != "" {
		err = errors.New(answer.Error)
	}
	return answer.Data, err
}
