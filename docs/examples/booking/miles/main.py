"""The service miles lets passengers pay with their miles, with FastAPI, SQLAlchemy and PostgreSQL."""

import os
from typing import Annotated

import concordat.asgi
import concordat.sqlalchemy
from fastapi import Depends, FastAPI, HTTPException
from pydantic import BaseModel, PositiveInt
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"
    passenger: Mapped[str] = mapped_column(primary_key=True)
    miles: Mapped[int]


class Debit(Base):
    __tablename__ = "debit"
    booking: Mapped[str] = mapped_column(primary_key=True)
    passenger: Mapped[str]
    miles: Mapped[int]


class NewDebit(BaseModel):
    booking: str
    passenger: str
    miles: PositiveInt


engine = concordat.sqlalchemy.wrap(create_engine(os.environ["DATABASE_URL"]))
Base.metadata.create_all(engine)


def get_session():
    with Session(engine) as session:
        yield session


app = FastAPI()
app.add_middleware(concordat.asgi.Middleware, service_name="miles", incoming="require")


@app.post("/debits", status_code=201)
def create_debit(debit: NewDebit, session: Annotated[Session, Depends(get_session)]):
    account = session.get(Account, debit.passenger, with_for_update=True)
    if account is None or account.miles < debit.miles:
        raise HTTPException(422, f"{debit.passenger} has too few miles")
    account.miles -= debit.miles
    session.add(Debit(**debit.model_dump()))
    session.commit()
    return {"miles": account.miles}
