package agent

import (
	"testing"

	"github.com/concordat-tx/concordat/test/support/certs"
)

func TestMain(m *testing.M) {
	defer certs.Setup()()
	m.Run()
}
