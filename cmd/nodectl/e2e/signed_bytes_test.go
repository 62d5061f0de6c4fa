package e2e

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

// approving defines approve, which approves the next request once it has its bytes, and passes its arguments on.
const approving = `
approve() {
	until id=$(nodectl ceremony list | awk '/key-use/ { print $1; exit }') && [ -n "$id" ] && nodectl ceremony show $id --save saved.bin > /dev/null
	do sleep 0.2; done 2> /dev/null
	nodectl approve $id --yes "$@"
}
for key in root-ca ssh/ca; do
	nodectl key rule set $key --approvals 1 --wait
	nodectl key create $key --type ecdsa-p384
done
openssl req -new -newkey ed25519 -nodes -keyout issuing.key -subj /CN=Issuing -out issuing.csr
`

// throughTheAgent signs by each protocol that has the bytes.
const throughTheAgent = `
wait; cmp saved.bin signed.der
openssl x509 -in issuing.pem -noout -pubkey | openssl pkey -pubin -outform der | sha256sum | sed 's/ .*//; s/^/want sha256 /'

ssh-keygen -q -t ed25519 -N '' -f user
ssh-keygen -l -f user.pub | awk '{ print "want \"ssh-ed25519\"", $2 }'
nodectl key public ssh/ca --ssh > ca.pub
approve & nodectl agent --wait --ssh-authority ssh/ca -- ssh-keygen -s ca.pub -U -I laptop -n alice -V +1h -O force-command=ls user.pub; wait
echo by-ssh > file
approve & nodectl agent --wait -- ssh-keygen -Y sign -n release -f ca.pub file; wait

approve & nodectl agent --wait --attach all -- sh -c 'curl -sSf --unix-socket "${VAULT_ADDR#unix://}" -H "X-Vault-Token: $VAULT_TOKEN" \
	-d "{\"input\": \"$(printf by-transit | base64)\"}" http://agent/v1/ssh/sign/ca'; wait

nodectl key rule set rsa --approvals 1 --wait
nodectl key create rsa --type rsa-2048
printf by-relay > file
approve & nodectl agent --wait --attach all -- sh -c 'eval "$(nodectl agent --env --relay --dir "$(dirname "$SSH_AUTH_SOCK")")"
	pkcs11-tool --module /usr/lib/*/pkcs11/p11-kit-client.so --sign -m SHA256-RSA-PKCS --id $(printf rsa@1 | basenc --base16) -i file -o file.p11'; wait
`

// The recipe in sign-draft.sh works as pasted, and approvers see what openssl, ssh-keygen, curl and pkcs11-tool sign.
func TestApproversSeeWhatProgramsSign(t *testing.T) {
	testtier.Programs(t, "bash", "openssl", "ssh-keygen", "curl", "pkcs11-tool")
	testtier.Files(t, "/usr/lib/*/pkcs11/p11-kit-client.so")
	t.Parallel()
	path, err := filepath.Abs(docs + "/examples/sign-draft.sh")
	if err != nil {
		t.Fatal(err)
	}
	example, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	blocks := regexp.MustCompile(`(?m)(?:^#   .*\n)+`).FindAllString(string(example), -1) // the commands in its header
	if len(blocks) != 2 {
		t.Fatalf("%s has %d blocks of commands, want 2", path, len(blocks))
	}
	uncomment := strings.NewReplacer("#   ", "", "sign-draft.sh", path).Replace
	script := approving + "approve &\n" + uncomment(blocks[0]) +
		"wait\napprove --file draft.pem &\n" + uncomment(blocks[1]) + throughTheAgent
	said := newPrograms(t, proctest.StartCluster(t, 3)).run(t, "set +x\n"+script, func(string) {})
	wanted := []string{
		"alice asks to sign with root-ca@1: root.pem", `a CA certificate for CN="Example Root"`, "any path length", "(3650 days)",
		`a CA certificate for CN="Issuing"`, "path length 0", "draft.pem matches the request", "issuing.pem: OK",
		`an SSH user certificate for "alice"`, `"force-command" "ls"`, `in the namespace "release"`, `"by-transit"`, `"by-relay"`,
	}
	var shown strings.Builder
	for line := range strings.Lines(said) {
		if want, ok := strings.CutPrefix(line, "want "); ok {
			wanted = append(wanted, want)
		} else {
			shown.WriteString(line)
		}
	}
	for _, want := range wanted {
		if !strings.Contains(shown.String(), want) {
			t.Errorf("%q is missing", want)
		}
	}
	t.Log(said)
}
