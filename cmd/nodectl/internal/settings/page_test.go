package settings

import (
	"testing"

	"github.com/keycustodian/keycustodian/dev/testpage"
)

func TestReferenceOfSettings(t *testing.T) {
	rows := [][]string{{"setting", "environment variable", "default", "meaning"}}
	for _, s := range new(Config).Settings() {
		rows = append(rows, []string{testpage.Code(s.Name), testpage.Code(s.EnvVar()), testpage.Code(s.Default), testpage.Text(s.help)})
	}
	testpage.Check(t, "settings.md", "settings", testpage.Table(rows))
}
