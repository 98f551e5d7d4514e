"""The views, the consumer and the application factory."""

from flask import Blueprint, Flask, abort, request
from sqlalchemy import URL

from consumer import Consumer, Envelope
from examples.flask.events import PLACED, OrderPlaced
from examples.flask.models import db
from examples.flask.services import award_points, place_order

shop = Blueprint("shop", __name__, cli_group=None)


@shop.post("/orders")
def create_order() -> tuple[str, int]:
    place_order(request.form["customer"], request.form.get("amount_cents", type=int) or abort(400))
    return "", 204


@shop.post("/customers/<customer>/awards")
def create_award(customer: str) -> tuple[str, int]:
    award_points(customer, request.form.get("points", type=int) or abort(400))
    return "", 204


@shop.cli.command("create-tables")
def create_tables() -> None:
    """Create missing tables. A real service would use migrations."""
    db.create_all()


loyalty = Consumer("loyalty", database=db)


@loyalty.on(PLACED)
def reward_order(event: Envelope[OrderPlaced]) -> None:
    award_points(event.payload.customer, event.payload.amount_cents // 100)


def create_app(database_url: str | URL) -> Flask:
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = database_url
    db.init_app(app)
    app.register_blueprint(shop)
    return app
