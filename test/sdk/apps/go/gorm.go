package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/clause"
	"gorm.io/gorm/logger"
)

type account struct{ ID, Balance int64 }

// gormSession uses GORM with its defaults, so each write has a transaction of its own.
type gormSession struct {
	db    *gorm.DB
	plain sqlSession
	depth int
}

func openGORM(plain sqlSession, prepared bool) (session, error) {
	dialector := postgres.New(postgres.Config{Conn: plain.db})
	if plain.mySQL {
		dialector = mysql.New(mysql.Config{Conn: plain.db})
	}
	db, err := gorm.Open(dialector, &gorm.Config{Logger: logger.Discard, PrepareStmt: prepared})
	return gormSession{db: db, plain: plain}, err
}

func (s gormSession) add(ctx context.Context, row, n int64) error {
	return s.db.WithContext(ctx).Model(&account{ID: row}).Update("balance", gorm.Expr("balance + ?", n)).Error
}

func (s gormSession) insert(ctx context.Context, row, n int64) error {
	return s.db.WithContext(ctx).Create(&account{ID: row, Balance: n}).Error
}

func (s gormSession) read(ctx context.Context, row int64, lock bool) (int64, error) {
	db := s.db.WithContext(ctx)
	if lock {
		db = db.Clauses(clause.Locking{Strength: clause.LockingStrengthUpdate})
	}
	var a account
	err := db.First(&a, row).Error
	if errors.Is(err, gorm.ErrRecordNotFound) {
		err = sql.ErrNoRows
	}
	return a.Balance, err
}

func (s gormSession) exec(ctx context.Context, text string) (int64, error) {
	db := s.db.WithContext(ctx).Exec(text)
	return db.RowsAffected, db.Error
}

func (s gormSession) query(ctx context.Context, text string) (rows, func(), error) {
	rows, err := s.db.WithContext(ctx).Raw(text).Rows()
	return rows, func() { rows.Close() }, err
}

// begin does in two halves what gorm.DB.Transaction does.
func (s gormSession) begin(ctx context.Context, options sql.TxOptions) (session, func(bool) error, error) {
	if s.depth++; s.depth > 1 {
		savepoint := fmt.Sprint("level", s.depth)
		return s, func(commit bool) error {
			if commit {
				return nil
			}
			return s.db.WithContext(ctx).RollbackTo(savepoint).Error
		}, s.db.WithContext(ctx).SavePoint(savepoint).Error
	}
	s.db = s.db.WithContext(ctx).Begin(&options)
	return s, func(commit bool) error {
		if commit {
			return s.db.Commit().Error
		}
		return s.db.Rollback().Error
	}, s.db.Error
}

func (s gormSession) values(ctx context.Context, table string) (string, error) {
	return s.plain.values(ctx, table)
}
