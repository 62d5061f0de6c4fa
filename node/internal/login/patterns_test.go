package login

import (
	"fmt"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
)

func TestEveryClaimMustMatchOneOfItsPatterns(t *testing.T) {
	binding := &fsm.LoginBinding{Issuer: "i", Audience: "a",
		ClaimPatterns: map[string][]string{"sub": {"repo:acme/*"}, "/in/groups": {"*-admins", "7", "null", "ops"}}}
	const own, refused = "repo:acme/app:ref:refs/tags/v1", "does not allow"
	for _, row := range [][3]string{
		{own, `"ops"`, ""}, {own, `7`, ""}, {own, `[ null, {}, "dev" , "db-admins" ]`, ""}, {own, `[1, 7 ]`, ""},
		{own, `"\u006fps"`, ""},
		{own, `"*"`, refused}, {own, `"Ops"`, refused}, {own, `"dev,ops"`, refused}, {own, `"ops\n"`, refused},
		{own, `"[\"ops\"]"`, refused}, {own, `[["ops"]]`, refused}, {own, `{"ops":"ops"}`, refused},
		{own, `[]`, refused}, {own, `[null]`, refused}, {own, `null`, "claim"},
		{own, `"dev","groups":"ops"`, "no claim"},
		{"repo:acme-other/app", `"ops"`, refused}, {"repo:other/app:ref:" + own, `"ops"`, refused},
	} {
		payload := fmt.Appendf(nil, `{"iss":"i","aud":"a","exp":2000,"sub":%q,"in":{"groups":%s}}`, row[0], row[1])
		_, err := checkClaims(binding, payload, time.Unix(1000, 0))
		wantError(t, string(payload), err, row[2])
	}
}
