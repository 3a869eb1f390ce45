package client_test

import (
	"testing"

	"github.com/shardd/shardd/internal/test/testutil"
)

func TestMain(m *testing.M) {
	testutil.CollectLess()
	m.Run()
}
