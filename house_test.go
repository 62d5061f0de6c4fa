// Package keycustodian_test checks the source tree as a whole. This file checks which package
// may import which other, ours and third-party. To allow a new import, change the list here.
package keycustodian_test

import (
	"os"
	"os/exec"
	"strings"
	"testing"
)

const module = "github.com/keycustodian/keycustodian"

// allowed lists, for every package, our packages and the third-party modules that its
// non-test code may import. Every package is named: there are no patterns such as
// "node/*". The standard library is not listed.
var allowed = map[string]string{
	"internal/secret":                  "golang.org/x/sys golang.org/x/crypto golang.org/x/term internal/textfile",
	"internal/textfile":                "",
	"internal/signature":               "internal/textfile",
	"internal/textfile/textfiletest":   "",
	"internal/mutant":                  "",
	"internal/testtier":                "",
	"internal/callerkey":               "internal/secret internal/textfile node/client filippo.io/age golang.org/x/crypto",
	"internal/auditlog":                "dkek fsm internal/textfile",
	"internal/auditsink":               "internal/deadconn golang.org/x/sys internal/secret internal/textfile",
	"internal/approvalwait":            "",
	"internal/deadconn":                "",
	"internal/certfile":                "internal/textfile",
	"internal/model":                   "",
	"internal/hints":                   "node/api",
	"internal/passwordparts":           "internal/secret",
	"internal/unixsocket":              "golang.org/x/sys",
	"hsm":                              "internal/secret",
	"hsm/keyblob":                      "internal/secret",
	"hsm/cvc":                          "",
	"hsm/rsapad":                       "hsm/cvc",
	"hsm/keyfile":                      "hsm hsm/cvc hsm/keyblob",
	"hsm/soft":                         "hsm hsm/keyblob internal/secret",
	"hsm/applet":                       "hsm hsm/cvc hsm/keyblob hsm/soft internal/secret",
	"hsm/smartcard":                    "hsm hsm/cvc hsm/keyblob hsm/rsapad internal/secret",
	"hsm/helper":                       "internal/secret golang.org/x/sys",
	"hsm/pcsc":                         "hsm hsm/helper hsm/smartcard internal/secret github.com/ebfe/scard",
	"hsm/pcsc/pcsctest":                "hsm/applet golang.org/x/sys",
	"hsm/pkcs11":                       "hsm hsm/helper hsm/keyblob hsm/rsapad internal/secret github.com/miekg/pkcs11 golang.org/x/sync",
	"hsm/enrol":                        "hsm internal/secret internal/textfile",
	"hsm/drivers":                      "hsm hsm/enrol hsm/pcsc hsm/pkcs11 hsm/smartcard hsm/soft internal/secret",
	"hsm/hsmtest":                      "hsm hsm/keyblob internal/secret",
	"dkek":                             "internal/secret github.com/hashicorp/vault github.com/fxamacker/cbor/v2",
	"dkek/escrow":                      "dkek internal/secret filippo.io/age github.com/fxamacker/cbor/v2",
	"fsm":                              "dkek hsm github.com/google/btree github.com/fxamacker/cbor/v2",
	"transport":                        "internal/deadconn github.com/hashicorp/go-msgpack/v2 github.com/hashicorp/memberlist github.com/hashicorp/raft golang.org/x/net github.com/fxamacker/cbor/v2",
	"node/api":                         "",
	"node/internal/fault":              "",
	"node/internal/wait":               "",
	"node/internal/operr":              "node/api",
	"node/internal/throttle":           "",
	"node/internal/text":               "hsm",
	"node/internal/datadir":            "golang.org/x/sys internal/secret node/api",
	"node/internal/replog":             "fsm github.com/hashicorp/go-hclog github.com/hashicorp/raft github.com/hashicorp/raft-boltdb/v2 go.etcd.io/bbolt internal/secret node/api node/internal/datadir node/internal/fault node/internal/operr node/internal/throttle node/internal/wait transport",
	"node/internal/state":              "dkek fsm node/internal/replog",
	"node/host":                        "github.com/hashicorp/raft",
	"node/internal/hostlog":            "dkek fsm github.com/hashicorp/raft node/host node/internal/datadir node/internal/operr node/internal/replog node/internal/state node/internal/wait",
	"node/internal/local":              "dkek fsm github.com/fxamacker/cbor/v2 internal/hints internal/secret node/api node/internal/datadir node/internal/fault node/internal/hostlog node/internal/operr node/internal/replog node/internal/state node/internal/wait transport",
	"node/internal/localtest":          "internal/secret node/internal/datadir node/internal/local transport",
	"node/internal/approval":           "dkek fsm internal/secret node/api node/internal/local",
	"node/internal/share":              "dkek fsm internal/secret node/internal/approval node/internal/datadir node/internal/local node/internal/text node/internal/wait",
	"node/internal/balance":            "dkek fsm hsm",
	"node/internal/limit":              "dkek fsm internal/hints node/api node/internal/local node/internal/wait",
	"node/internal/device":             "node/internal/balance dkek fsm hsm hsm/soft internal/secret node/api node/internal/approval node/internal/datadir node/internal/local node/internal/operr node/internal/text node/internal/wait",
	"node/internal/keys":               "internal/approvalwait node/internal/limit node/internal/balance dkek fsm hsm hsm/keyfile hsm/soft internal/secret internal/signature node/api node/internal/approval node/internal/device node/internal/local node/internal/operr node/internal/replog node/internal/text node/internal/wait transport",
	"node/internal/ceremony":           "dkek dkek/escrow fsm hsm hsm/keyblob hsm/soft internal/secret node/api node/internal/approval node/internal/device node/internal/local node/internal/replog node/internal/share node/internal/text node/internal/wait",
	"node/internal/members":            "dkek fsm github.com/hashicorp/raft node/api node/internal/ceremony node/internal/datadir node/internal/hostlog node/internal/local node/internal/operr node/internal/replog node/internal/state node/internal/throttle node/internal/wait transport",
	"node/internal/drill":              "dkek fsm node/api node/internal/ceremony node/internal/local node/internal/text",
	"node/internal/audit":              "dkek fsm internal/auditlog internal/auditsink node/api node/internal/datadir node/internal/local node/internal/wait",
	"node/internal/backup":             "dkek fsm internal/secret node/api node/internal/datadir node/internal/local",
	"node/internal/recovery":           "dkek fsm github.com/hashicorp/raft node/internal/approval node/internal/audit node/internal/hostlog node/internal/local node/internal/members node/internal/operr node/internal/replog node/internal/share node/internal/state transport",
	"node/internal/orders":             "fsm hsm node/api node/internal/approval node/internal/ceremony node/internal/device node/internal/keys node/internal/local node/internal/text",
	"node/internal/httpapi":            "node/internal/limit node/internal/drill internal/hints internal/textfile dkek fsm github.com/prometheus/client_golang golang.org/x/sync hsm internal/secret internal/unixsocket node/api node/internal/approval node/internal/audit node/internal/backup node/internal/ceremony node/internal/datadir node/internal/device node/internal/hostlog node/internal/keys node/internal/local node/internal/members node/internal/operr node/internal/orders node/internal/recovery node/internal/replog node/internal/text node/internal/wait transport",
	"node":                             "node/internal/drill dkek fsm github.com/hashicorp/raft hsm internal/auditsink internal/certfile internal/secret internal/unixsocket node/api node/host node/internal/approval node/internal/audit node/internal/backup node/internal/ceremony node/internal/datadir node/internal/device node/internal/fault node/internal/hostlog node/internal/httpapi node/internal/keys node/internal/local node/internal/members node/internal/operr node/internal/recovery node/internal/replog node/internal/share node/internal/state node/internal/wait transport",
	"node/internal/simulation":         "",
	"node/client":                      "internal/deadconn internal/approvalwait internal/textfile node/api golang.org/x/sync",
	"node/keybackup":                   "dkek fsm hsm/keyfile node/api node/client",
	"node/envelope":                    "internal/approvalwait node/api hsm internal/secret github.com/tink-crypto/tink-go/v2/streamingaead/subtle/noncebased",
	"node/agent":                       "node/agent/internal/unusable node/api node/client",
	"node/agent/age":                   "internal/approvalwait node/agent node/api filippo.io/age filippo.io/hpke",
	"node/agent/embedded":              "node/agent/internal/unusable internal/approvalwait node node/agent node/api fsm dkek hsm transport",
	"node/agent/internal/unusable":     "node/api",
	"node/agent/kms":                   "node/agent node/api internal/secret google.golang.org/protobuf",
	"node/agent/pkcs11":                "node/agent/internal/unusable internal/textfile node/agent node/api",
	"node/agent/ssh":                   "internal/approvalwait internal/textfile node/agent node/api golang.org/x/crypto",
	"node/agent/vault":                 "node/agent/internal/unusable node/agent node/api",
	"node/nodetest":                    "node node/api node/client fsm dkek hsm hsm/soft hsm/hsmtest transport internal/secret github.com/hashicorp/raft github.com/hashicorp/go-hclog",
	"internal/samples":                 "dkek hsm hsm/applet hsm/enrol hsm/keyblob hsm/smartcard internal/secret node node/api node/client node/envelope node/nodetest",
	"internal/samples/yubihsm":         "dkek hsm/keyblob internal/secret",
	"cmd/age-plugin-keycustodian":      "node/agent node/agent/age node/api node/client internal/callerkey internal/secret filippo.io/age",
	"cmd/sealedkv":                     "node node/envelope hsm hsm/drivers github.com/hashicorp/raft github.com/hashicorp/raft-boltdb/v2 go.etcd.io/bbolt",
	"cmd/nodectl/internal/help":        "github.com/spf13/cobra github.com/spf13/pflag",
	"cmd/nodectl/internal/cli":         "cmd/nodectl/internal/help github.com/spf13/pflag internal/hints filippo.io/age fsm github.com/spf13/cobra golang.org/x/sys golang.org/x/term hsm hsm/keyblob internal/callerkey internal/secret node/api node/client internal/textfile",
	"cmd/nodectl/internal/settings":    "cmd/nodectl/internal/cli fsm github.com/spf13/cobra go.yaml.in/yaml/v3 hsm/drivers internal/auditsink internal/secret internal/textfile transport",
	"cmd/nodectl/internal/localdevice": "cmd/nodectl/internal/cli cmd/nodectl/internal/settings github.com/spf13/cobra hsm hsm/applet hsm/drivers hsm/enrol hsm/pcsc hsm/pkcs11 internal/secret node/api",
	"cmd/nodectl/internal/diagnose":    "cmd/nodectl/internal/cli cmd/nodectl/internal/localdevice fsm github.com/spf13/cobra hsm internal/hints node/api node/client",
	"cmd/nodectl/internal/daemon":      "cmd/nodectl/internal/cli cmd/nodectl/internal/localdevice cmd/nodectl/internal/settings github.com/spf13/cobra golang.org/x/sys hsm hsm/drivers hsm/enrol internal/certfile internal/secret internal/unixsocket node node/api",
	"cmd/nodectl/internal/agentcmd":    "internal/approvalwait cmd/nodectl/internal/cli cmd/nodectl/internal/daemon github.com/prometheus/client_golang github.com/spf13/cobra golang.org/x/crypto internal/secret internal/unixsocket node/agent node/agent/kms node/agent/pkcs11 node/agent/ssh node/agent/vault node/api node/client",
	"cmd/nodectl/internal/ceremonycmd": "cmd/nodectl/internal/cli dkek dkek/escrow fsm github.com/spf13/cobra internal/secret internal/textfile node node/api node/client",
	"cmd/nodectl/internal/keycmd":      "cmd/nodectl/internal/ceremonycmd cmd/nodectl/internal/cli dkek fsm github.com/spf13/cobra hsm hsm/keyfile internal/secret internal/signature internal/textfile node/api node/client node/keybackup",
	"cmd/nodectl/internal/console":     "cmd/nodectl/internal/ceremonycmd cmd/nodectl/internal/cli cmd/nodectl/internal/diagnose cmd/nodectl/internal/keycmd fsm github.com/spf13/cobra hsm node/api node/client",
	"cmd/nodectl/internal/demo":        "cmd/nodectl/internal/cli cmd/nodectl/internal/daemon cmd/nodectl/internal/localdevice cmd/nodectl/internal/settings dkek fsm github.com/spf13/cobra go.yaml.in/yaml/v3 golang.org/x/sys hsm hsm/applet hsm/drivers hsm/enrol hsm/pcsc hsm/pcsc/pcsctest hsm/pkcs11 internal/secret node node/api node/client transport",
	"cmd/nodectl":                      "cmd/nodectl/internal/agentcmd cmd/nodectl/internal/ceremonycmd cmd/nodectl/internal/cli cmd/nodectl/internal/console cmd/nodectl/internal/daemon cmd/nodectl/internal/demo cmd/nodectl/internal/diagnose cmd/nodectl/internal/help cmd/nodectl/internal/keycmd cmd/nodectl/internal/localdevice cmd/nodectl/internal/settings dkek dkek/escrow filippo.io/age fsm github.com/spf13/cobra hsm hsm/keyblob internal/auditlog internal/passwordparts internal/secret node node/api node/client transport",
}

func TestArrows(t *testing.T) {
	var all strings.Builder
	for _, tags := range []string{"", "pkcs11"} {
		out, err := exec.Command("go", "list", "-tags", tags, "-f", `{{.ImportPath}} {{join .Imports " "}}`, "./...").Output()
		if err != nil {
			t.Fatalf("go list: %v", err)
		}
		all.Write(out)
	}
	for line := range strings.Lines(all.String()) {
		fields := strings.Fields(line)
		name := strings.TrimPrefix(strings.TrimPrefix(fields[0], module), "/")
		if name == "" {
			continue
		}
		dependOn(name)
		list, known := allowed[name]
		if !known {
			t.Errorf("package %s is not in the list of allowed imports: add it", name)
			continue
		}
		for _, imported := range fields[1:] {
			if !mayImport(imported, strings.Fields(list)) {
				t.Errorf("%s imports %s, which is not in its list of allowed imports", name, imported)
			}
		}
	}
}

// dependOn makes go test run a test again when the files of a folder have changed. go
// test notices what a test reads itself, but not what go list reads for the test.
func dependOn(folder string) { os.ReadDir(folder) }

func mayImport(imported string, list []string) bool {
	if first, _, _ := strings.Cut(imported, "/"); !strings.Contains(first, ".") {
		return true // the standard library
	}
	own, ours := strings.CutPrefix(imported, module+"/")
	for _, entry := range list {
		if ours && own == entry || !ours && (imported == entry || strings.HasPrefix(imported, entry+"/")) {
			return true
		}
	}
	return false
}
