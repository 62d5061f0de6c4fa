package operator_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
)

func TestAPlanRevivesATokenOnlyIfItStatesThat(t *testing.T) {
	testtier.Long(t)
	inPlanLab(t, func(t *testing.T, l *planLab) {
		const rights, warning = `{"prefixes":["a/"],"verbs":["sign"]}`, "REVIVES A REMOVED TOKEN"
		step := func(round int, name, terms string) plandoc.Step {
			return rawStep("client", `"round":%d,"name":%q,"fingerprint":"%s","role":"user","auth":"token",%s`,
				round, name, dkek.Fingerprint{1}, terms)
		}
		wantWarnings := func(file []byte, want int) {
			t.Helper()
			p, err := l.as(theApprover).ReadPlan(l.ctx, file)
			must(t, err)
			if got := strings.Count(fmt.Sprint(p.Lines), warning); got != want {
				t.Errorf("the approver sees %d warnings, want %d: %v", got, want, p.Lines)
			}
		}
		l.carryOut(l.propose(nil, step(1, "web", `"after":`+rights)))
		rename := l.propose(nil, step(1, "web", `"before":`+rights), step(2, "shop", `"after":`+rights))
		wantWarnings(rename, 0)
		l.carryOut(rename)

		l.startDualControl()
		remote := l.configs[theAuthor].Client
		_, err := remote.ClientRemove(l.ctx, api.ClientRemoveRequest{Client: "shop"})
		must(t, err)
		silent := l.propose(nil, step(1, "other", `"after":`+rights))
		wantWarnings(silent, 1)
		err = <-l.follow(theAuthor, silent)
		if refusal, ok := errors.AsType[*api.Error](err); !ok || refusal.Cause != api.CauseTokenRemoved {
			t.Fatalf("a plan that does not state the revival: %v", err)
		}

		stated := l.propose(nil, step(1, "other", `"revives":true,"after":`+rights))
		wantWarnings(stated, 1)
		author := l.follow(theAuthor, stated)
		l.awaitAuthor()
		review, err := l.as(theApprover).Review(l.ctx, l.ceremonies()[0].ID)
		must(t, err)
		if !strings.Contains(fmt.Sprint(review.Lines), warning) {
			t.Errorf("the review of the ceremony has no warning: %v", review.Lines)
		}
		must(t, errors.Join(<-l.follow(theApprover, stated), <-author))
		if list, err := remote.ClientList(l.ctx); err != nil || len(list.Clients) != 1 {
			t.Errorf("the token was not added: %+v, %v", list, err)
		}
	})
}

func TestASavedRenameRevivesNoTokenThatWasRemovedMeanwhile(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		step := func(round int, name, side string) plandoc.Step {
			return rawStep("client", `"round":%d,"name":%q,"fingerprint":"%s","role":"user","auth":"token",`+
				`%q:{"prefixes":["a/"],"verbs":["sign"]}`, round, name, dkek.Fingerprint{1}, side)
		}
		l.carryOut(l.propose(nil, step(1, "web", "after")))
		rename := l.propose(nil, step(1, "web", "before"), step(2, "shop", "after"))
		_, err := l.configs[theAuthor].Client.ClientRemove(l.ctx, api.ClientRemoveRequest{Client: "web"})
		must(t, err)
		err = <-l.follow(theAuthor, rename)
		if refusal, ok := errors.AsType[*api.Error](err); !ok || refusal.Cause != api.CauseTokenRemoved {
			t.Errorf("the plan was not refused because of the removed token: %v", err)
		}
	})
}

func TestAPlanRevivesAKeyOnlyIfItStatesThat(t *testing.T) {
	inPlanLab(t, func(t *testing.T, l *planLab) {
		step := func(round int, name, terms string) plandoc.Step {
			return rawStep("client", `"round":%d,"name":%q,"fingerprint":"%s","role":"auditor",%s:{}`,
				round, name, dkek.Fingerprint{1}, terms)
		}
		l.carryOut(l.propose(nil, step(1, "web", `"after"`)))
		l.carryOut(l.propose(nil, step(1, "web", `"before"`), step(2, "shop", `"after"`)))
		rename := l.propose(nil, step(1, "shop", `"before"`), step(2, "app", `"after"`))
		_, err := l.configs[theAuthor].Client.ClientRemove(l.ctx, api.ClientRemoveRequest{Client: "shop"})
		must(t, err)
		if err := <-l.follow(theAuthor, rename); err == nil || !strings.Contains(err.Error(), "may have been stolen") {
			t.Fatalf("a plan that does not state the revival: %v", err)
		}
		l.carryOut(l.propose(nil, step(1, "other", `"revives":true,"after"`)))
	})
}
