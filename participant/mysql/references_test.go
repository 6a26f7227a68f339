package mysql

import "testing"

func TestOnlyUsesOfAnUnsafeObjectAreFound(t *testing.T) {
	unsafe := &unsafeObjects{
		database: "shop",
		tables:   map[name]string{{"shop", "log"}: "unsafe", {"shop", "old log"}: "unsafe", {"archive", "orders"}: "unsafe"},
		routines: map[name]string{{"shop", "audit"}: "unsafe"},
	}

	for _, statement := range []string{
		"INSERT INTO log VALUES (1)",
		"INSERT LOW_PRIORITY IGNORE `LOG` (a) VALUES (1)",
		`REPLACE "log" SET a = 1`,
		"INSERT INTO `old log` VALUES (1)",
		"INSERT INTO shop . /* it's */ log VALUES (1)",
		"INSERT INTO .log VALUES (1)",
		"INSERT INTO -- it's\n log VALUES ('')",
		"INSERT INTO --\n log VALUES (1)",
		"INSERT INTO # it's\n log VALUES ('')",
		"UPDATE archive.orders SET a = 1",
		"UPDATE a, log SET log.n = 1",
		"UPDATE (a, (b JOIN log)) SET log.n = 1",
		"UPDATE a JOIN b ON a.set = @where AND f(a.n, (SELECT 1)), log SET log.n = 1",
		"UPDATE a JOIN b ON REPLACE(a.s, 'x', '') = b.s, (log) SET log.n = 1",
		"UPDATE a JOIN b USING (id), log SET log.n = 1",
		"UPDATE a USE INDEX FOR ORDER BY (i), log SET log.n = 1",
		"UPDATE (SELECT 1 AS n WHERE TRUE) AS one, log SET log.n = one.n",
		"DELETE l FROM a STRAIGHT_JOIN log AS l",
		"DELETE FROM l USING (log AS l)",
		"WITH c AS (SELECT 1) DELETE FROM log",
		"SELECT 1--1 FROM log",
		"CALL audit",
		"SELECT shop.audit(1)",
		"BEGIN SET @n = 1; IF NEW.n THEN UPDATE log SET n = 1; END IF; END",
		"BEGIN DECLARE c CURSOR FOR SELECT n FROM a FOR UPDATE; DELETE FROM log; END",
		"BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION INSERT INTO log VALUES (1); END",
		"BEGIN PREPARE s FROM 'DELETE FROM log'; EXECUTE s; END",
		"SET STATEMENT max_statement_time = 9 FOR UPDATE log SET n = 1",
		"AS BEGIN audit.in_package(); END",
		"UPDATE a JOIN `order` ON order.n = a.n, log SET log.n = 1",
		"UPDATE a JOIN b ON VALUES(a.n) IS NULL, log SET log.n = 1",
		"UPDATE a JOIN b ON a.n = 1. JOIN log SET log.n = 1",
		"UPDATE a JOIN b ON a.n = 1.0JOIN log SET log.n = 1",
		"UPDATE a JOIN b ON a.n = 1e0JOIN log SET log.n = 1",
		`UPDATE a JOIN b ON a.n <=> \NJOIN log SET log.n = 1`,
		"INSERT IGNORE .log VALUES (1)",
		"INSERT IGNORE.`log` VALUES (1)",
		"INSERT INTO /*!50000log*/ VALUES (1)",
		`UPDATE a JOIN b ON a.s = '\'', log SET log.s = ''`,
	} {
		if unsafe.usedBy(statement) == "" {
			t.Errorf("not found in %q", statement)
		}
	}

	for _, statement := range []string{
		"INSERT INTO a (id, log) VALUES (1, 'log') ON DUPLICATE KEY UPDATE log = VALUES(log)",
		"INSERT INTO a SET log = 1",
		"UPDATE a SET n = LOG(2), log = REPLACE(log, 'from log', 'audit') WHERE log IS NULL ORDER BY n, log",
		"SELECT n, log, `log`, a.log AS log FROM a JOIN b USING (log) JOIN c ON log = 1 GROUP BY n, log FOR UPDATE",
		"SELECT (SELECT log FROM a), log FROM b /* JOIN log */ -- , log",
		"BEGIN UPDATE a SET n = 1; SET NEW.log = OLD.log; END",
		"SELECT a.*, `a`.`log`, order.log, 1.5, 0x1f, '1st. log' FROM a FOR UPDATE SKIP LOCKED",
		"DELETE FROM orders",
		"DELETE FROM archive.log",
	} {
		if unsafe.usedBy(statement) != "" {
			t.Errorf("wrongly found in %q", statement)
		}
	}
}
